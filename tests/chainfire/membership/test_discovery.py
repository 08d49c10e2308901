"""Bootstrap discovery chooses the initial members and never forms two clusters."""

import random

import pytest

from plasmacloud.base.address import Address
from plasmacloud.chainfire.bootstrap.discovery import Decision, Founders, Machine, Report, Step, common_version, decide


def machine(name: str) -> Machine:
    return Machine(name, Address("127.0.0.1", 1000 + ord(name[-1])), Address("127.0.0.1", 2000 + ord(name[-1])))


A, B, C, D = (machine(name) for name in "abcd")
ABC: Founders = (A, B, C)


def reports_by_name(*reports: Report) -> dict[str, Report]:
    return {report.sender.name: report for report in reports}


def test_bootstrap_waits_until_the_expected_machines_are_discovered() -> None:
    decision = decide(Report(A, 3), reports_by_name(Report(B, 3)))
    assert decision == Decision(Step.WAIT, (), "2 of 3 machines discovered")


def test_machines_that_expect_another_cluster_size_are_not_counted() -> None:
    assert decide(Report(A, 3), reports_by_name(Report(B, 3), Report(C, 5))).step is Step.WAIT


def test_the_first_machines_by_name_are_proposed_as_initial_members() -> None:
    others = reports_by_name(Report(B, 3), Report(C, 3), Report(D, 3))
    assert decide(Report(A, 3), others)[:2] == (Step.PROPOSE, ABC)
    spare = decide(Report(D, 3), reports_by_name(Report(A, 3), Report(B, 3), Report(C, 3)))
    assert spare.step is Step.WAIT
    assert "will join it" in spare.why


def test_a_promise_needs_all_proposals_and_bootstrap_needs_all_promises() -> None:
    own = Report(A, 3, proposed=ABC)
    assert decide(own, reports_by_name(Report(B, 3, ABC), Report(C, 3))).step is Step.WAIT
    assert decide(own, reports_by_name(Report(B, 3, ABC), Report(C, 3, ABC))).step is Step.PROMISE
    own = Report(A, 3, ABC, ABC)
    assert decide(own, reports_by_name(Report(B, 3, ABC, ABC), Report(C, 3, ABC))).step is Step.WAIT
    assert decide(own, reports_by_name(Report(B, 3, ABC, ABC), Report(C, 3, ABC, ABC, member=True))).step is Step.FOUND


def test_a_peers_promise_overrides_the_local_proposal() -> None:
    others = reports_by_name(Report(A, 3), Report(C, 3, (B, C, D), (B, C, D)), Report(D, 3, (B, C, D)))
    assert decide(Report(B, 3), others)[:2] == (Step.PROPOSE, (B, C, D))


def test_a_cluster_that_exists_is_joined() -> None:
    decision = decide(Report(D, 3), reports_by_name(Report(A, 3, ABC, ABC, member=True)))
    assert decision[:2] == (Step.JOIN, (A,))


def test_a_machine_with_an_unfulfillable_promise_joins_the_cluster_that_forms() -> None:
    own = Report(D, 3, (B, C, D), (B, C, D))
    others = reports_by_name(Report(B, 3, ABC, ABC), Report(C, 3, ABC, ABC))
    assert decide(own, others).step is Step.WAIT
    assert "remove their data directories" in decide(own, others).why
    others["b"] = Report(B, 3, ABC, ABC, member=True)
    assert decide(own, others)[:2] == (Step.JOIN, (B,))


class Node:
    """A machine with the reports that it has received. Its promises survive crashes."""

    def __init__(self, report: Report) -> None:
        self.report = report
        self.others: dict[str, Report] = {}
        self.founded: Founders = ()
        self.joined = False

    def act(self) -> None:
        if self.report.member:
            return
        decision = decide(self.report, self.others)
        if decision.step is Step.PROPOSE:
            self.report = self.report._replace(proposed=decision.founders)
        elif decision.step is Step.PROMISE:
            assert not self.report.promised
            self.report = self.report._replace(promised=decision.founders)
        elif decision.step is Step.FOUND:
            self.founded = decision.founders
            self.report = self.report._replace(member=True)
        elif decision.step is Step.JOIN:
            self.joined = True
            self.report = self.report._replace(member=True)


@pytest.mark.parametrize("seed", range(100))
def test_delayed_and_lost_reports_never_form_two_clusters(seed: int) -> None:
    rng = random.Random(seed)
    count = rng.randrange(3, 8)
    expect = rng.randrange(count // 2 + 1, count + 1)
    nodes = [Node(Report(machine(chr(ord("a") + n)), expect)) for n in range(count)]
    late: list[tuple[Node, Report]] = []
    for step in range(3000):
        one, other = rng.sample(nodes, 2)
        late.append((one, other.report))
        if rng.random() < 0.7:
            target, report = late.pop(rng.randrange(len(late)))
            known = target.others.get(report.sender.name)
            if known is None or not known.promised or report.promised:  # a connection delivers in order
                target.others[report.sender.name] = report
        rng.choice(nodes).act()
        if rng.random() < 0.01:
            crashed = rng.choice(nodes)
            crashed.others.clear()
        if step == 2000:
            late.clear()
    for _ in range(20):  # Finally, every report reaches every machine.
        for node in nodes:
            node.others = {n.report.sender.name: n.report for n in nodes if n is not node}
            node.act()
    founded = {node.founded for node in nodes if node.founded}
    assert len(founded) <= 1, f"two clusters: {founded}"
    if not founded:
        promises = {node.report.promised for node in nodes if node.report.promised}
        assert len(promises) > 1, "no cluster formed although no promises conflicted"
    else:
        assert all(node.report.member for node in nodes), "a machine did not become a member"


def test_the_cluster_begins_with_a_version_that_all_founders_understand() -> None:
    """Machines that run 0.1.0 report no version."""
    own = Report(A, 3, ABC, ABC, version=2)
    assert common_version(own, ABC, reports_by_name(Report(B, 3, version=2), Report(C, 3, version=3))) == 2
    assert common_version(own, ABC, reports_by_name(Report(B, 3, version=2), Report(C, 3))) == 1
    assert (
        common_version(own, ABC, reports_by_name(Report(B, 3, version=2), Report(C, 3, version=2), Report(D, 3))) == 2
    )
