"""The decisions of a cluster shutdown, the systemd settings, and how an upgrade follows a resync."""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from msgspec.structs import replace

from plasmacloud.cli.cluster.roles import read_server, unit_drop_in
from plasmacloud.cli.cluster.startup import parse_roles
from plasmacloud.client import Unavailable
from plasmacloud.cluster import replica_hold, systemd
from plasmacloud.cluster.supervisor import peer_wait
from plasmacloud.cluster.supervisor.halt import Halt, Stage, read_halt, write_halt
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.peer_wait import is_cluster_stop, needed_roles
from plasmacloud.cluster.supervisor.policy import RoleState, Start, Stop, Supervision
from plasmacloud.operations.maintenance.machine import ResyncWatch
from plasmacloud.operations.maintenance.shutdown import start_order
from plasmacloud.vmc.model.records import COPIES, SERVERS, Copies, DiskServer, VmSpec, encode_record
from plasmacloud.vmc.model.storage_records import ResyncProgress

NO_QUORUM = Unavailable("no quorum")
ROLES = ("store", "cluster", "pool", "host")


def running() -> Supervision:
    supervision = Supervision(dict.fromkeys(ROLES, 10.0))
    for name in ROLES:
        supervision.started(name, 0)
    return supervision


def stopped_now(supervision: Supervision) -> list[str]:
    names = []
    while isinstance(step := supervision.next_step(1), Stop):
        supervision.ended(step.role, 0, "", 1)
        names.append(step.role)
    return names


def peer(*roles: str, stopping: bool = True) -> MachineState:
    reports = tuple(RoleReport(name=name, state=RoleState.READY, pid=1) for name in roles)
    return MachineState(name="n2", supervisor=1, roles=reports, stopping=stopping)


def test_storage_waits_for_the_guests_of_stopping_machines_and_the_store_for_their_storage() -> None:
    supervision, order = running(), []
    supervision.stop()
    for other in (peer(*ROLES), peer("store", "pool"), peer("store")):
        supervision.needed = needed_roles([other, peer(*ROLES, stopping=False)])
        order.append(stopped_now(supervision))
    assert order == [["host"], ["pool", "cluster"], ["store"]]


def test_halted_roles_stay_stopped_while_the_machine_api_is_restarted() -> None:
    supervision, order = running(), []
    for stage in Stage:
        supervision.halted = [name for name in ROLES if stage.stops(name)]
        order.append(stopped_now(supervision))
    assert order == [[], ["host"], ["pool"], ["store"]]
    supervision.ended("cluster", 1, "", 2)
    assert supervision.next_step(1000) == Start("cluster")


def test_a_halt_does_not_outlive_its_supervisor(tmp_path: Path) -> None:
    write_halt(tmp_path, Halt(stage=Stage.STORE, machines={"n1": "url"}), 7)
    assert read_halt(tmp_path, 7).stage is Stage.STORE
    assert read_halt(tmp_path, 8) == Halt(machines={"n1": "url"})


def test_dependencies_come_before_priorities_and_cycles_do_not_block() -> None:
    vms = {"web": (9, "db"), "db": (0, "gone"), "dns": (5, ""), "x": (0, "y"), "y": (0, "x")}
    specs = [VmSpec(name=name, uuid="", image="", priority=p, after=(first,)) for name, (p, first) in vms.items()]
    assert start_order(specs) == [["dns"], ["db"], ["web"], ["x", "y"]]


def test_a_resync_that_starts_over_makes_no_progress() -> None:
    watch = ResyncWatch()
    servers = [
        DiskServer(name="a", pool="p", address="", resyncs={"d": ResyncProgress(to="b", done_bytes=done)})
        for done in (1, 5, 5, 2, 6)
    ]
    assert [watch.has_advanced([server]) for server in servers] == [True, True, False, False, True]


def test_every_role_can_be_chosen() -> None:
    assert parse_roles("notify,network,store") == ("store", "network", "notify")


def test_the_unit_waits_for_all_drives_but_survives_their_loss(tmp_path: Path) -> None:
    (file := tmp_path / "server.toml").write_text(
        'name = "n1"\n[pool]\ndata-dir = "/mnt/pool"\n[objects]\ndata-dir = ["/mnt/a", "/mnt/b"]\n'
        '[backup]\nto = "/mnt/my-nas/plasma"\n'
    )
    lines = unit_drop_in(read_server(file)[1]).splitlines()
    assert [line for line in lines if line.startswith("Requires")] == ["RequiresMountsFor=/var/lib/plasma/server"]
    mounts = r"mnt-a.mount mnt-b.mount mnt-my\x2dnas-plasma.mount mnt-my\x2dnas.mount mnt-pool.mount mnt.mount"
    assert {f"Wants={mounts}", f"After={mounts}"} <= set(lines)


@pytest.mark.parametrize(("setting", "is_required"), [("bootstrap = true", True), ('join = ["n2:2379"]', False)])
def test_a_store_that_would_found_a_new_cluster_requires_its_drive(tmp_path: Path, setting, is_required) -> None:
    (file := tmp_path / "server.toml").write_text(f'name = "n1"\n[store]\ndata-dir = "/mnt/store"\n{setting}\n')
    assert ("RequiresMountsFor=/mnt/store" in unit_drop_in(read_server(file)[1])) == is_required


@pytest.mark.parametrize(("stopping", "expected"), [("a", False), ("aw", False), ("ab", True), ("abw", True)])
def test_replicas_are_held_when_both_servers_stop_whatever_the_witness_does(stopping, expected) -> None:
    assert is_cluster_stop({"a": ROLES, "b": ROLES, "w": ("store", "cluster")}, set(stopping)) == expected


def test_needrestart_leaves_the_unit_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if shutil.which("perl") is None:
        pytest.skip("needrestart's configuration is Perl, which is not installed")
    monkeypatch.setattr(systemd, "DIRECTORY", tmp_path)
    monkeypatch.setattr(systemd, "NEEDRESTART", tmp_path / "conf.d")
    assert [systemd.write_extras("[Unit]\n") for _ in range(2)] == [True, False]
    script = 'do $ARGV[0]; %rules = %{$nrconf{override_rc}}; print @rules{grep { "plasma.service" =~ $_ } keys %rules}'
    done = subprocess.run(["perl", "-e", script, os.fspath(tmp_path / "conf.d/plasma.conf")], capture_output=True)
    assert done.stdout == b"0"


def resync_view(**changes):
    """Return the records of a resync from the machine "a" to the machine "b"."""
    copies = Copies(vm="web", uuid="u", pool="p", epoch=1, server="on-a", replica="on-b")
    records = {SERVERS + host: DiskServer(name=f"on-{host}", pool="p", address="", host=host) for host in "ab"}
    records[COPIES + copies.disk] = replace(copies, **changes)
    return {key: Mock(value=encode_record(record)) for key, record in records.items()}


@pytest.mark.parametrize(
    ("view", "target_stops"),
    [
        pytest.param(resync_view(in_sync=True), False, id="the resync has ended"),
        pytest.param(resync_view(replica="offline"), False, id="its target is offline"),
        pytest.param(resync_view(server="elsewhere"), False, id="another machine is its source"),
        pytest.param(resync_view(), True, id="its target stops too"),
    ],
)
def test_a_storage_only_machine_waits_only_for_a_resync_that_needs_it(monkeypatch, view, target_stops):
    machine, client = Mock(tls=None), MagicMock()
    machine.name = "a"
    client.__aenter__.return_value.get.return_value = [Mock()]
    states = [replace(peer(stopping=stopping), name="b") for stopping in (False, target_stops)]
    monkeypatch.setattr(peer_wait, "Client", Mock(return_value=client))
    monkeypatch.setattr(peer_wait.records, "decode", lambda *_: Mock(roles=()))
    monkeypatch.setattr(peer_wait, "read_state", lambda _: peer("pool"))
    monkeypatch.setattr(peer_wait, "ask_state", AsyncMock(side_effect=states))
    monkeypatch.setattr(peer_wait, "announce_storage_stop", AsyncMock())
    monkeypatch.setattr(peer_wait, "_TOGETHER_S", 0)
    monkeypatch.setattr(peer_wait, "_LOOK_S", 0)
    monkeypatch.setattr(replica_hold, "read_prefixes", AsyncMock(side_effect=[resync_view(), view]))

    async def first_two_needs():
        needs = peer_wait.follow_peers(machine)
        return await anext(needs), await anext(needs)

    assert asyncio.run(first_two_needs()) == (peer_wait.FOR_SLOW_GUESTS, frozenset())


@pytest.mark.parametrize(
    ("reads", "logged_vms"),
    [
        pytest.param([NO_QUORUM, resync_view()] * 12 + [resync_view(in_sync=True)], ["web", None], id="single errors"),
        pytest.param([resync_view()] + [NO_QUORUM] * 11, ["web", None], id="an outage during the wait"),
        pytest.param([NO_QUORUM] * 2, [None], id="an outage before the stop"),
    ],
)
def test_the_wait_for_a_resync_is_logged_and_survives_store_errors_but_no_outage(monkeypatch, reads, logged_vms):
    monkeypatch.setattr(replica_hold, "read_prefixes", AsyncMock(side_effect=reads))
    monkeypatch.setattr(replica_hold, "log", log := Mock())
    wait = replica_hold.ResyncWait(Mock(), "a")
    assert [asyncio.run(wait.continues({"a"})) for _ in reads] == [True] * (len(reads) - 1) + [False]
    assert [call.kwargs.get("vms") for call in log.method_calls] == logged_vms
