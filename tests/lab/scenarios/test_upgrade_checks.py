"""The plan of rolling-upgrade, and its checks of the cluster version and of leases."""

from collections import Counter

import msgspec
import pytest
from lab_handmade import MS, NODES, plan

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.targets.chainfire.scenarios import BACK, UP, check_leases, check_version, upgrade_steps
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import AnyEvent, FaultInjected, LeaseTried, NodeStarted, ProcessEnded, VersionSeen


@pytest.mark.parametrize("trials", [3, 4, 5, 7, 9])
@pytest.mark.parametrize("nodes", [("n1", "n2", "n3"), ("n1", "n2", "n3", "n4", "n5")])
def test_no_rollback_is_planned_once_all_nodes_are_upgraded(trials: int, nodes: tuple[str, ...]) -> None:
    upgraded: set[str] = set()
    steps = upgrade_steps(list(nodes), trials)
    assert len(steps) == trials
    for step, node in steps:
        if step == BACK:
            assert node in upgraded
            assert len(upgraded) < len(nodes), "behind the raise nobody can go back"
            upgraded.discard(node)
        else:
            upgraded.add(node)
    assert upgraded == set(nodes[:trials])
    assert Counter(step for step, _ in steps)[BACK] == max(0, trials - len(nodes)) // 2


def replaced(step: str, node: str, at_ms: int) -> list[AnyEvent]:
    return [
        FaultInjected(at_ns=at_ms * MS, trial=1, fault=step, nodes=(node,)),
        ProcessEnded(at_ns=(at_ms + 1) * MS, trial=1, node=node, pid=1, status=0),
        NodeStarted(at_ns=(at_ms + 2) * MS, trial=1, node=node, pid=2, incarnation=2),
    ]


def says(node: str, program: str, version: int, at_ms: int) -> VersionSeen:
    return VersionSeen(at_ns=at_ms * MS, trial=1, node=node, program=program, cluster_version=version)


BEGIN: list[AnyEvent] = [
    *(NodeStarted(at_ns=MS, trial=0, node=node, pid=1, incarnation=1) for node in NODES),
    *(says(node, "0.1.0", 1, 2) for node in NODES),
]
TWO = [*BEGIN, *replaced(UP, "n1", 10), says("n1", "0.2.0", 1, 15), *replaced(UP, "n2", 20), says("n2", "0.2.0", 1, 25)]
ALL = [*TWO, *replaced(UP, "n3", 50)]
RISEN = [*ALL, says("n1", "0.2.0", 2, 60), says("n2", "0.2.0", 2, 60), says("n3", "0.2.0", 2, 70)]


def case(events: list[AnyEvent]) -> Case:
    return Case(Record(plan("rolling-upgrade", "chainfire"), events, [], [], [], registers=[]))


def test_a_version_raised_after_the_last_upgrade_passes() -> None:
    check = check_version(case(RISEN))
    assert (check.verdict, check.measured) == (Verdict.PASS, "1 to 2, 18 ms after the last start")


@pytest.mark.parametrize(
    ("events", "verdict", "words"),
    [
        (
            [*TWO, says("n1", "0.2.0", 2, 30), *RISEN[len(TWO) :]],
            Verdict.FAIL,
            "n1 has version 2 before the upgrade of n3",
        ),
        ([*TWO, *replaced(BACK, "n2", 40), says("n1", "0.2.0", 2, 45)], Verdict.FAIL, "before the upgrade of n2, n3"),
        (ALL, Verdict.FAIL, "n3: 0.1.0, version 1"),
        (RISEN[:-1], Verdict.FAIL, "n1: 0.2.0, version 2"),
        ([*RISEN[:-1], says("n3", "0.2.0", 2, 60_000)], Verdict.FAIL, "n3: 0.2.0, version 2"),
        (TWO, Verdict.INCONCLUSIVE, "not every node was upgraded"),
        ([], Verdict.INCONCLUSIVE, "not every node was upgraded"),
    ],
    ids=[
        "too early",
        "when one had gone back",
        "not at all",
        "not everywhere",
        "too late",
        "not all upgraded",
        "empty",
    ],
)
def test_a_version_raised_at_the_wrong_time_or_never_does_not_pass(
    events: list[AnyEvent], verdict: Verdict, words: str
) -> None:
    check = check_version(case(events))
    assert check.verdict is verdict
    assert words in "; ".join(check.findings)


def test_the_lease_check_needs_a_success_on_every_node() -> None:
    tried: list[AnyEvent] = [LeaseTried(at_ns=MS, trial=1, node=node, took_ms=1000) for node in NODES]
    assert check_leases(case(tried)).verdict is Verdict.PASS
    assert check_leases(case(tried[:2])).verdict is Verdict.INCONCLUSIVE
    bad = msgspec.structs.replace(tried[0], problem="no leases yet")
    assert check_leases(case([bad, *tried[1:]])).verdict is Verdict.FAIL
