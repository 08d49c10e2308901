"""Split-brain detection and recovery, on recorded views and on two real writable databases."""

import asyncio
import json
import signal
from collections.abc import Iterator
from unittest.mock import Mock, PropertyMock

import msgspec
import pytest
from contest import new_server
from server_rig import Rig, new_name, running_rig

from plasmacloud.election.leadership import Epoch
from plasmacloud.election.postgres_connect import split_hosts
from plasmacloud.election.server.split_brain import Claim, ElectionSnapshot, HostView, judge, persistent_findings
from plasmacloud.election.server.split_brain_recovery import _wait_for_leader, plan_promotion
from plasmacloud.postgres.standby import copy_from, promote
from support.wait import DEADLINE_S, wait_until

N1 = Claim("n1", "http://n1", True, Epoch(1, 7))
N2 = Claim("n2", "http://n2", False, Epoch(1, 7))
DB = HostView(
    host="db1",
    writable=True,
    timeline=1,
    system_id="77",
    epoch=Epoch(1, 7),
    newest_row=7,
    holder_id="n1",
    lock_pid=100,
    locked_by=100,
    locked_as="election lock jobs n1",
)


def change(view: HostView, **changes: object) -> HostView:
    return msgspec.structs.replace(view, **changes)


def kinds(*claims: Claim, hosts: tuple[HostView, ...] = (DB,)) -> list[str]:
    return [finding.kind for finding in judge(ElectionSnapshot("jobs", claims, hosts))]


def test_consistent_views_give_no_finding() -> None:
    assert kinds(N1, N2) == []
    standby = HostView(host="db2", timeline=1, system_id="77", epoch=Epoch(1, 7), newest_row=7, holder_id="n1")
    assert kinds(N1, N2, hosts=(DB, standby)) == []
    assert kinds(N1, N2, hosts=(DB, HostView(host="db2", problem="connection refused"))) == []


def test_a_missing_leader_gives_no_finding() -> None:
    assert kinds(N2, hosts=(change(DB, locked_by=0, locked_as=""),)) == []


def test_two_leader_claims_are_reported() -> None:
    assert kinds(N1, Claim("n2", "http://n2", True, Epoch(1, 7))) == ["two-leaders"]
    assert kinds(N1, Claim("n2", "http://n2", True, Epoch(1, 6))) == ["two-leaders", "epoch-disagreement"]


def test_an_epoch_that_differs_from_the_database_is_reported() -> None:
    assert kinds(Claim("n1", "http://n1", True, Epoch(1, 8))) == ["epoch-disagreement"]
    assert kinds(N1, hosts=(change(DB, newest_row=9),)) == ["epoch-disagreement"]


def test_a_recorded_leader_without_the_lock_is_reported() -> None:
    nobody = change(DB, locked_by=0, locked_as="")
    assert kinds(N1, hosts=(nobody,)) == ["holder-without-lock"]
    another = change(DB, locked_by=200, locked_as="election lock jobs n2")
    assert kinds(N2, hosts=(another,)) == ["holder-without-lock"]
    stranger = change(DB, locked_by=200, locked_as="psql")
    assert kinds(N2, hosts=(stranger,)) == ["lock-held-by-stranger"]


def test_two_primaries_and_timeline_forks_are_reported() -> None:
    old = change(DB, host="db2")
    assert kinds(N1, hosts=(DB, old)) == ["two-primaries"]
    promoted = change(DB, host="db2", timeline=2, epoch=Epoch(2, 8), newest_row=8)
    assert kinds(N1, hosts=(DB, promoted)) == ["epoch-disagreement", "two-primaries", "timeline-fork"]
    following = HostView(host="db2", timeline=2, system_id="77")
    assert kinds(N1, hosts=(DB, following)) == ["timeline-fork"]


def test_only_persistent_findings_count() -> None:
    first = judge(ElectionSnapshot("jobs", (N1, Claim("n2", "http://n2", True, Epoch(1, 6))), (DB,)))
    assert persistent_findings(first, []) == []
    assert persistent_findings(first, first) == first
    assert persistent_findings([], first) == []


def test_the_promotion_plan_keeps_the_legitimate_leader() -> None:
    plan = plan_promotion(ElectionSnapshot("jobs", (N1, Claim("n2", "", True, Epoch(1, 6))), (DB,)))
    assert plan is not None
    assert plan.stays == "n1"
    for claim in (Claim("n2", "", True, Epoch(1, 7)), Claim("n2", "", True, Epoch(1, 9))):
        plan = plan_promotion(ElectionSnapshot("jobs", (N1, claim), (DB,)))
        assert plan is not None
        assert plan.stays == ""
        assert plan.above == max(7, claim.epoch.number if claim.epoch else 0)
    plan = plan_promotion(ElectionSnapshot("jobs", (N1,), (change(DB, locked_by=0),)))
    assert plan is not None
    assert plan.stays == ""
    assert plan_promotion(ElectionSnapshot("jobs", (N1,), (HostView(host="db1", timeline=1),))) is None
    newer = change(DB, host="db2", timeline=2, epoch=Epoch(2, 8), holder_id="n2", locked_as="election lock jobs n2")
    plan = plan_promotion(ElectionSnapshot("jobs", (N1, Claim("n2", "", True, Epoch(2, 8))), (DB, newer)))
    assert plan is not None
    assert (plan.host.host, plan.stays) == ("db2", "n2")


def test_a_recovery_does_not_report_the_leader_that_it_has_fenced() -> None:
    service = Mock()
    views = [Mock(leader_id="n1", epoch=Epoch(1, 1)), Mock(leader_id="n2", epoch=Epoch(1, 3))]
    type(service).leadership = PropertyMock(side_effect=views)
    assert asyncio.run(_wait_for_leader(service, Epoch(1, 1))) == ("n2", Epoch(1, 3))


def test_a_multi_host_url_is_split_into_one_url_per_host() -> None:
    assert split_hosts("postgres://u:p@h1:1,h2/d?target_session_attrs=primary&passfile=x") == [
        ("h1:1", "postgres://u:p@h1:1/d?passfile=x"),
        ("h2", "postgres://u:p@h2/d?passfile=x"),
    ]
    assert split_hosts("postgres://[::1]:5432/d") == [("[::1]:5432", "postgres://[::1]:5432/d")]


@pytest.fixture
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with running_rig(tmp_path_factory.mktemp("split")) as rig:
        yield rig


def recovery_request(strategy: str, **more: object) -> bytes:
    return json.dumps({"strategy": strategy, "operator": "ann", "reason": "drill", **more}).encode()


RECOVER = "/v1/ha/split-brain/recover"


@pytest.mark.extended
def test_a_row_that_names_another_holder_is_found_and_repaired(rig: Rig) -> None:
    leader, follower = rig.pair()
    election = leader.status()["election"]
    assert follower.get("/v1/ha/split-brain") == {"detected": False, "findings": [], "unseen": [], "held": None}
    assert (
        follower.post(RECOVER, recovery_request("promote-leader")).json()["type"]
        == "urn:plasma:problem:nothing-to-recover"
    )
    rig.sql(
        "UPDATE leadership_state SET holder_id = $2, lock_pid = 1 WHERE election = $1 RETURNING 1",
        election,
        follower.node,
    )
    said = follower.get("/v1/ha/split-brain")
    assert said["detected"] is True
    (finding,) = said["findings"]
    assert finding["kind"] == "holder-without-lock"
    assert finding["evidence"]["locked_as"] == f"election lock {election} {leader.node}"
    done = follower.post(RECOVER, recovery_request("promote-leader")).json()
    assert done["epoch"] == "1.3"
    assert any("raised the epoch" in action and "1.2" in action for action in done["actions"])
    wait_until(lambda: leader.leads or follower.leads, "one leads again")
    assert follower.get("/v1/ha/split-brain")["detected"] is False
    rows = rig.sql("SELECT action, outcome FROM ha_audit WHERE election = $1 ORDER BY id", election)
    assert rows[-1] == ("split-brain promote-leader", "done")


@pytest.mark.extended
def test_elections_are_held_off_until_released(rig: Rig) -> None:
    leader, follower = rig.pair()
    election = leader.status()["election"]
    assert leader.post(RECOVER, recovery_request("release")).status == 409
    held = leader.post(RECOVER, recovery_request("manual-reconcile", force=True)).json()
    assert held["leader_id"] == ""
    assert held["epoch"] == "1.2"
    wait_until(lambda: all(node.status()["held"] == "by ann: drill" for node in (leader, follower)), "both see it")
    leader.process.signal(signal.SIGKILL)
    leader.process.wait(DEADLINE_S)
    third = rig.server("n3", election=election)  # a newcomer is held off as well
    wait_until(lambda: "held off by ann" in third.log, "it was refused")
    assert not follower.leads
    assert rig.sql("SELECT max(epoch) FROM leader_epochs WHERE election = $1", election) == [(2,)]
    assert (
        follower.post(RECOVER, recovery_request("promote-leader", force=True))
        .json()["type"]
        .endswith(":elections-held")
    )
    released = follower.post(RECOVER, recovery_request("release")).json()
    assert released["actions"][0].startswith("released on")
    wait_until(lambda: follower.leads or third.leads, "one leads")


@pytest.mark.extended
@pytest.mark.slow
def test_two_real_primaries_are_detected_and_the_old_leader_is_fenced(rig: Rig) -> None:
    """A standby is promoted while the old primary lives on: a server on each side leads, and one of them is fenced."""
    standby = new_server(rig.directory, "standby")

    async def copy() -> None:
        await copy_from(rig.postgres, standby)
        await standby.start()

    async def both() -> str:
        await promote(standby)
        return f"postgres://plasma@127.0.0.1:{rig.postgres.port},127.0.0.1:{standby.port}/postgres"

    try:
        asyncio.run(copy())
        election = new_name()
        old = rig.server("n1", election=election)
        old.wait_ready()
        wait_until(lambda: old.leads, "n1 leads")
        hosts = asyncio.run(both())
        new = rig.server("n2", "--peer", old.url, election=election, backend=standby.url())
        new.wait_ready()
        wait_until(lambda: new.leads, "n2 leads on the other side")
        observer = rig.server("n3", "--peer", old.url, "--peer", new.url, election=election, backend=hosts)
        wait_until(observer.status, "n3 answers")
        said = observer.get("/v1/ha/split-brain")
        found = {finding["kind"] for finding in said["findings"]}
        assert found == {"two-leaders", "epoch-disagreement", "two-primaries", "timeline-fork"}
        done = observer.post(RECOVER, recovery_request("promote-leader")).json()
        assert done["leader_id"] == "n2"
        assert any(f"127.0.0.1:{rig.postgres.port} still accepts writes" in action for action in done["actions"])
        wait_until(lambda: "lost leadership" in old.log, "n1 was deposed")
        assert new.log.count("acquired leadership") == 1
    finally:
        standby.end()
