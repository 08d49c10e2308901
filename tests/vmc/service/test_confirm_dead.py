"""`plasma host confirm-dead` speeds up a failover, but never affects a live host."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from running_plane import Plasma, RunningPlane
from scripted_plane import ScriptedPlane
from vm_cluster import Cluster

from plasmacloud.base.errors import ExitCode
from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.records import ConfirmedDeath, HostLease
from plasmacloud.vmc.service.confirm_dead import RenewalWatch, silent_in_s


def confirm(cluster: Cluster, host: str) -> None:
    cluster.put(records.DEATHS + host, ConfirmedDeath(operator="ann", reason="no power"))


def test_a_confirmed_death_skips_the_failover_delay() -> None:
    cluster = Cluster()
    for name in ("a", "b", "c"):
        cluster.launch(name)
    cluster.settle()
    assert cluster.where() == {"a": "running h1", "b": "running h2", "c": "running h3"}
    cluster.lose("h1", "h2")
    cluster.settle(after_s=Rules().shared_outage_s - 1)
    assert cluster.where()["a"] == "running h1", "most hosts are missing: they may come back"

    confirm(cluster, "h1")
    cluster.settle()
    assert cluster.where() == {"a": "running h3", "b": "running h2", "c": "running h3"}
    move = cluster.moves("a")[-1]
    assert (move.proof, move.confirmed) == ("export", "ann: no power"), "the disk was closed to the old host, as always"


def test_a_confirmation_for_a_live_host_changes_nothing() -> None:
    cluster = Cluster()
    cluster.launch("a")
    cluster.settle()
    confirm(cluster, "h1")
    cluster.settle(after_s=60)
    assert cluster.where() == {"a": "running h1"}


@given(ttl_s=st.integers(2, 100), first=st.floats(0, 1), passed=st.floats(0, 1))
def test_an_unrenewed_lease_is_never_reported_as_renewed(ttl_s: int, first: float, passed: float) -> None:
    left_s = ttl_s * (1 - first)
    later_s = left_s * passed
    assert not RenewalWatch(100.0, int(left_s)).renewed(100.0 + later_s, int(left_s - later_s - 1e-6))


def test_a_renewal_is_detected_when_the_remaining_ttl_does_not_fall() -> None:
    watch = RenewalWatch(0.0, 2)
    assert [watch.renewed(now_s, 2) for now_s in (0.5, 1.0, 1.1)] == [False, False, True]


@pytest.mark.parametrize(
    ("granted_s", "left_s", "silent_in"),
    [(3, 2, 1.5), (3, 1, 0.5), (3, 0, 0.0), (3600, 3599, 1800.0), (3600, 1799, 0.0)],
)
def test_a_host_is_silent_when_it_has_missed_three_renewals(granted_s: int, left_s: int, silent_in: float) -> None:
    assert silent_in_s(granted_s, left_s) == pytest.approx(silent_in)


def test_a_host_with_a_long_lease_that_has_just_renewed_it_may_be_alive(plane: RunningPlane, plasma: Plasma) -> None:
    async def leave_lease(plane: ScriptedPlane) -> None:
        lease = await plane.client.lease_grant(60)
        await plane.client.put(records.ALIVE + "h3", records.encode_record(HostLease(incarnation="1")), lease=lease.id)

    plane.do(lambda plane: plane.power_off("h3"))
    plane.do(lambda plane: plane.until(lambda now: now.hosts["h3"].lease is None))
    plane.do(leave_lease)
    unclear = plasma("host", "confirm-dead", "h3", "--reason", "x")
    assert unclear.exit_code == ExitCode.NOT_EXECUTED
    assert "h3 may be alive: it has a lease of 60 s" in unclear.stderr


@pytest.mark.parametrize("lease_s", [10])
def test_the_command_refuses_a_live_host_and_fails_over_a_dead_one(plane: RunningPlane, plasma: Plasma) -> None:
    plasma("vm", "create", "ticker", "web1")
    refused = plasma("host", "confirm-dead", "h1", "--reason", "no power")
    assert refused.exit_code == ExitCode.NOT_EXECUTED
    assert (
        "error: h1 is alive: it is still renewing its lease\nhint: move its VMs with `plasma host drain h1`"
        in refused.stderr
    )
    assert plasma("host", "confirm-dead", "h1").exit_code == ExitCode.USAGE
    assert plasma("host", "confirm-dead", "h1", "--reason", " ").exit_code == ExitCode.USAGE
    assert "there is no host 'h11'" in plasma("host", "confirm-dead", "h11", "--reason", "x").stderr

    plane.do(lambda plane: plane.client.put(SUSPENSION_KEY, "{}"))  # Only the confirmation can cause a failover now.
    plane.do(lambda plane: plane.power_off("h1"))
    said = plasma("host", "confirm-dead", "h1", "--reason", "no power", "--operator", "ann")
    assert (said.exit_code, said.stdout) == (ExitCode.OK, "h1 confirmed dead by ann; see `plasma vm list --watch`\n")
    plane.do(lambda plane: plane.until(lambda now: (owner := now.vms["web1"].owner) is not None and owner.host == "h2"))
    assert "host lost (h1 confirmed dead by ann: no power); h2 would be " in plasma("vm", "show", "web1").stdout
    listed = json.loads(plasma("host", "list", "-o", "json").stdout)[0]
    assert (listed["state"], listed["death"]) == ("dead", {"operator": "ann", "reason": "no power"})
