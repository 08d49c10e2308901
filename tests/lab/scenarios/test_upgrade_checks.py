"""The plan of rolling-upgrade, and its check that every node is upgraded."""

from collections import Counter

import pytest
from lab_handmade import MS, NODES, plan

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.targets.chainfire.scenarios import BACK, UP, check_upgraded, upgrade_steps
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import AnyEvent, FaultInjected, NodeStarted, ProcessEnded, VersionSeen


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


def reports(node: str, program: str, at_ms: int) -> VersionSeen:
    return VersionSeen(at_ns=at_ms * MS, trial=1, node=node, program=program, cluster_version=2)


TWO: list[AnyEvent] = [
    *(reports(node, "old", 2) for node in NODES),
    *(*replaced(UP, "n1", 10), reports("n1", "new", 15), *replaced(UP, "n2", 20), reports("n2", "new", 25)),
]
ALL = [*TWO, *replaced(UP, "n3", 50), reports("n3", "new", 55)]


@pytest.mark.parametrize(
    ("events", "verdict", "findings"),
    [
        pytest.param(ALL, Verdict.PASS, "", id="all"),
        pytest.param(ALL[:-1], Verdict.FAIL, "n3 reports old", id="the old program runs again"),
        pytest.param([*ALL, *replaced(BACK, "n2", 60)], Verdict.INCONCLUSIVE, "not every node", id="one went back"),
        pytest.param(TWO, Verdict.INCONCLUSIVE, "not every node", id="not all"),
        pytest.param([], Verdict.INCONCLUSIVE, "not every node", id="empty"),
    ],
)
def test_an_upgrade_passes_only_if_every_node_reports_the_new_release(events, verdict, findings) -> None:
    check = check_upgraded(Case(Record(plan("rolling-upgrade", "chainfire"), events, [], [], [], registers=[])))
    assert check.verdict is verdict
    assert findings in "; ".join(check.findings)
