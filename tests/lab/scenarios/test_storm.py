"""Storm schedules are generated within limits, parsed with line numbers in errors, and shrunk."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_handmade import plan

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine import target as targets_base
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.plan import TARGET_FILE, UNCUT, Traits
from plasmacloud.lab.engine.recorder import PLAN
from plasmacloud.lab.faults.partition import CutLinks
from plasmacloud.lab.replay.plan import replay_plan
from plasmacloud.lab.replay.shrink import CandidateResult, shrink
from plasmacloud.lab.scenarios.storm.generator import draw, survivable
from plasmacloud.lab.scenarios.storm.planned_schedule import possible_kinds, schedule_of, with_schedule
from plasmacloud.lab.scenarios.storm.schedule import (
    CUTS,
    FILE,
    Header,
    Kind,
    PlannedFault,
    Schedule,
    decode,
    encode,
    problems,
    roles,
)
from plasmacloud.lab.scenarios.storm.steps import links_of, name_nodes, run_round
from plasmacloud.sandbox.network.base import DirectedLink, Stopped
from plasmacloud.sandbox.network.proxies import ProxyNetwork
from plasmacloud.verify.events import AnyEvent, FaultProof

HEADER = '{"target": "canary", "nodes": 3}\n'
SERVICE = Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=0)


def line(**changes: object) -> str:
    fault = PlannedFault(round=1, at_s=1, fault=Kind.KILL, node="leader", for_s=2)
    return encode(Schedule(Header("canary"), (msgspec.structs.replace(fault, **changes),))).splitlines()[1]


@given(seed=st.integers(0, 2**31), nodes=st.sampled_from([2, 3, 5, 7]), rounds=st.integers(1, 12))
def test_a_storm_never_hits_more_nodes_than_the_cluster_survives(seed: int, nodes: int, rounds: int) -> None:
    faults = draw(seed, nodes=nodes, rounds=rounds, kinds=tuple(Kind), election_timeout_s=1)
    assert faults == draw(seed, nodes=nodes, rounds=rounds, kinds=tuple(Kind), election_timeout_s=1)
    hit: dict[int, set[str]] = defaultdict(set)
    for at, fault in enumerate(faults):
        hit[fault.round].add(fault.node)
        assert [*problems(fault, nodes, faults[:at])] == []
    assert [*hit] == [*range(1, rounds + 1)]
    assert max(map(len, hit.values())) <= survivable(nodes)


def test_a_storm_may_hit_a_minority_of_nodes_or_one_of_two() -> None:
    assert [survivable(nodes) for nodes in (2, 3, 4, 5, 7)] == [1, 1, 1, 2, 3]


def test_a_long_storm_uses_every_fault_kind_and_every_node() -> None:
    faults = draw(1, nodes=5, rounds=100, kinds=tuple(Kind), election_timeout_s=0.3)
    assert {fault.fault for fault in faults} == set(Kind)
    assert {fault.node for fault in faults} == set(roles(5))
    assert any(two.at_s < one.end_s for one in faults for two in faults if one.round == two.round and one != two)


def test_the_schedule_is_deterministic_and_round_trips_through_its_file() -> None:
    settings = plan("storm", "chainfire", 4)
    schedule = schedule_of(settings)
    assert schedule == schedule_of(settings)
    assert len(schedule.rounds) == 4
    assert decode(encode(schedule), "file") == schedule
    assert schedule_of(with_schedule(settings, schedule)) == schedule
    assert schedule_of(msgspec.structs.replace(settings, seed=8)).faults != schedule.faults


def test_only_faults_that_the_target_supports_are_scheduled() -> None:
    settings = plan("storm")
    service = msgspec.structs.replace(settings, options={TARGET_FILE: "...", UNCUT: "needs {host}"})
    assert possible_kinds(settings) == tuple(Kind)
    assert possible_kinds(msgspec.structs.replace(settings, options={TARGET_FILE: "..."})) == tuple(Kind)
    assert possible_kinds(service) == (Kind.KILL, Kind.RESTART, Kind.FREEZE)
    assert possible_kinds(msgspec.structs.replace(service, traits=SERVICE)) == (Kind.KILL, Kind.RESTART)
    uncut = msgspec.structs.replace(settings, options={UNCUT: "there is no nft"})
    assert not CUTS & {*possible_kinds(uncut)}
    deaf = decode(HEADER + line(fault=Kind.DEAF), "file")
    with pytest.raises(ConfigError, match="cannot inject deaf into etcd: there is no nft"):
        with_schedule(uncut, deaf)
    with pytest.raises(ConfigError, match="for 3 nodes, and etcd has 5"):
        with_schedule(msgspec.structs.replace(settings, nodes=5), deaf)


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("", "the schedule is empty"),
        ("{", "line 1: invalid JSON"),
        ('{"nodes": 3}', "line 1: .*missing.*target"),
        ('{"target": "canary", "nodes": 0}', "line 1: nodes: 0 is not between"),
        (HEADER, "line 1: the schedule has a header but no faults"),
        (HEADER + "# a remark\n\n" + line(node="n1"), "line 4: node: unknown node 'n1'; use one of leader, follower-1"),
        (HEADER + line(at_s=-1), "line 2: at_s: -1 is not"),
        (HEADER + line(at_s=float("1e9")), "line 2: at_s"),
        (HEADER + line(for_s=0), "line 2: for_s: must be above 0 and at most 600, not 0"),
        (HEADER + line(round=0), "line 2: round: must be at least 1, not 0"),
        (HEADER + line(fault=Kind.CUT_FROM_LEADER), "line 2: node: the leader cannot"),
        (HEADER + line().replace("kill", "explode"), "line 2: fault: must be one of kill, restart"),
        (
            HEADER + line().replace("for_s", "for"),
            "line 2: contains unknown field `for`; expected the fields round, at_s, fault, node, for_s",
        ),
        (
            HEADER + line() + "\n" + line(at_s=2.5, fault=Kind.FREEZE),
            "line 3: overlaps the kill of leader from 1 s to 3 s",
        ),
    ],
)
def test_a_schedule_error_is_reported_with_its_line(text: str, what: str) -> None:
    with pytest.raises(ConfigError, match=f"^mine: {what}"):
        decode(text, "mine")


def test_a_schedule_may_combine_a_kill_with_a_partition_and_rounds_are_renumbered() -> None:
    text = HEADER + "\n".join((line(round=7), line(round=7, fault=Kind.MUTE), line(round=3)))
    found = decode(text, "mine")
    assert [[fault.fault for fault in faults] for faults in found.rounds] == [[Kind.KILL], [Kind.KILL, Kind.MUTE]]
    assert [fault.round for fault in found.faults] == [1, 2, 2]


def test_a_custom_schedule_file_becomes_a_plan(tmp_path: Path) -> None:
    file = tmp_path / "mine.jsonl"
    file.write_text(HEADER + line() + "\n" + line(round=2))
    found = replay_plan(file)
    assert (found.target, found.scenario, found.trials, found.nodes) == ("canary", "storm", 2, 3)
    assert replay_plan(file, "canary-stale").target == "canary-stale"
    with pytest.raises(ConfigError, match="there is no storm in"):
        replay_plan(tmp_path)


def test_a_replay_from_evidence_uses_the_original_plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets_base, "namespaces_problem", lambda: None)
    settings = plan("storm", "canary", 3)
    for target in ("canary", "canary-stale"):
        folder = tmp_path / target / "storm"
        folder.mkdir(parents=True)
        (folder / PLAN).write_bytes(msgspec.json.encode(settings))
        (folder / FILE).write_text(encode(schedule_of(settings)))
    with pytest.raises(ConfigError, match="there are 2 storms in"):
        replay_plan(tmp_path)
    found = replay_plan(tmp_path / "canary/storm")
    assert schedule_of(found) == schedule_of(settings)
    assert (found.trials, found.seed, found.rate_per_s) == (3, settings.seed, settings.rate_per_s)
    monkeypatch.setattr(targets_base, "namespaces_problem", lambda: "there is no nft")
    with pytest.raises(ConfigError, match=r"cannot inject .* into canary: no network namespaces: there is no nft"):
        replay_plan(tmp_path / "canary/storm")


def test_nodes_are_assigned_to_roles_by_the_current_leader() -> None:
    nodes = ("n1", "n2", "n3")
    assert name_nodes("n2", nodes) == {"leader": "n2", "follower-1": "n1", "follower-2": "n3"}
    assert name_nodes("", nodes)["leader"] == "n1"


def test_each_partition_fault_cuts_the_expected_links() -> None:
    nodes = ("n1", "n2", "n3")
    assert set(links_of(Kind.DEAF, "n1", "n2", nodes)) == {DirectedLink("n2", "n1"), DirectedLink("n3", "n1")}
    assert set(links_of(Kind.MUTE, "n1", "n2", nodes)) == {DirectedLink("n1", "n2"), DirectedLink("n1", "n3")}
    assert set(links_of(Kind.CUT_FROM_LEADER, "n1", "n2", nodes)) == {
        DirectedLink("n1", "n2"),
        DirectedLink("n2", "n1"),
    }
    assert len(links_of(Kind.CUT_OFF, "n1", "n2", nodes)) == 4


class Cuts(ProxyNetwork):
    """A network on which there is always traffic."""

    async def stopped(self) -> dict[DirectedLink, Stopped]:
        return {way: Stopped(1, 1) for way in self.ways}


def rig_on(network: ProxyNetwork, nodes: Sequence[str]) -> tuple[Any, list[AnyEvent]]:
    """Return a rig without processes, and the list of the events that it records."""
    events: list[AnyEvent] = []
    rig: Any = BaseRig(Mock(), Mock(event=events.append))
    rig.cluster, rig.watcher = SimpleNamespace(network=network, names=nodes, processes=dict), Mock()
    return rig, events


def test_a_link_cut_by_two_faults_heals_when_both_have_ended() -> None:
    nodes = ("n1", "n2", "n3", "n4", "n5")
    network = Cuts(dict.fromkeys(nodes, ()))
    rig, events = rig_on(network, nodes)
    present: list[frozenset[DirectedLink]] = []
    first, second = (
        CutLinks("cut-off", node, links_of(Kind.CUT_OFF, node, "n3", nodes), 1.0, present) for node in ("n1", "n2")
    )

    async def overlap() -> None:
        await first.inject(rig)
        await second.inject(rig)
        await first.undo(rig)
        assert network.ways == {*links_of(Kind.CUT_OFF, "n2", "n3", nodes)}
        await second.undo(rig)
        assert not network.ways

    asyncio.run(overlap())
    assert [type(event).__name__ for event in events] == ["FaultInjected", "FaultProof"] * 2 + ["CutEnded"] * 2


def test_a_short_cut_of_idle_links_lasts_until_it_has_blocked_a_packet():
    nodes, packets = ("n1", "n2", "n3"), iter([0, 0, 0, 1])

    class IdleAtFirst(ProxyNetwork):
        async def stopped(self):
            return dict.fromkeys(self.ways, Stopped(count := next(packets), count))

    rig, events = rig_on(IdleAtFirst(dict.fromkeys(nodes, ())), nodes)
    asyncio.run(run_round(rig, [PlannedFault(1, 0, Kind.CUT_OFF, "leader", 0.01)], name_nodes("n1", nodes)))
    assert [event.landed for event in events if isinstance(event, FaultProof)] == [True]
    assert not rig.cluster.network.ways


class FailsWith:
    """A cluster that fails when some faults come together, and then only in every ``every``-th run."""

    def __init__(self, needed: Sequence[PlannedFault], every: int = 1) -> None:
        self.needed = {(fault.at_s, fault.node) for fault in needed}
        self.every = every
        self.runs = 0
        self.told: list[CandidateResult] = []

    def __call__(self, schedule: Schedule) -> bool:
        self.runs += 1
        return self.runs % self.every == 0 and self.needed <= {(fault.at_s, fault.node) for fault in schedule.faults}


@pytest.mark.parametrize("every", [1, 3])
def test_shrinking_keeps_only_the_faults_that_cause_the_failure(every: int) -> None:
    schedule = schedule_of(plan("storm", "chainfire", 12))
    cluster = FailsWith([schedule.faults[4], schedule.faults[-2]], every)
    found = shrink(schedule, cluster, 3, cluster.told.append)
    assert found is not None
    assert {(fault.at_s, fault.node) for fault in found.schedule.faults} == cluster.needed
    assert [fault.round for fault in found.schedule.faults] == [1, 2]
    assert (found.runs, found.failures) == (3, 3 // every)
    assert cluster.told[-1] == found
    assert str(found) == f"2 faults in 2 rounds: failed in {3 // every} of 3 runs"


def test_a_schedule_that_never_fails_is_not_shrunk() -> None:
    schedule = schedule_of(plan("storm", "chainfire", 2))
    cluster = FailsWith([PlannedFault(1, 999, Kind.KILL, "leader", 1)])
    assert shrink(schedule, cluster, 4, cluster.told.append) is None
    assert cluster.runs == 4
    assert cluster.told == [CandidateResult(schedule, 4, 0)]
