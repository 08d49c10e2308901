"""The election safety check: at most one leader per term, based on the nodes' status responses.

Whenever nodes report a leader for a term, they must all report the same one.

Some systems build the Status response from two values that do not change together. etcd reports the term of the last
*applied* entry with the leader that it follows *now*, so just after an election or a restart, a node reports the new
leader with the old term. For such systems (``term_lags``), a leader first reported under an inherited term counts only
after `SETTLE_NS` has passed and the node has applied something, because the first entry from a new leader has the new
term. The excluded samples are counted and reported.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise

import msgspec

from plasmacloud.verify.observations import StatusSample

SETTLE_NS = 250_000_000


class LeadershipResult(msgspec.Struct, frozen=True):
    """The leaders of each term, the violations, and the number of samples excused because the term lagged."""

    samples: int
    leaders: dict[int, list[int]]
    excused: int
    findings: list[str]

    @property
    def terms(self) -> int:
        return len(self.leaders)


def check_leadership(statuses: Iterable[StatusSample], *, term_lags: bool = False) -> LeadershipResult:
    """Check that every term has at most one leader, and that no running node's term decreases."""
    by_incarnation: dict[tuple[str, int], list[StatusSample]] = defaultdict(list)
    samples = 0
    for sample in statuses:
        if sample.answered:
            by_incarnation[sample.node, sample.incarnation].append(sample)
            samples += 1
    witnesses: dict[int, dict[int, StatusSample]] = defaultdict(dict)
    findings: list[str] = []
    excused = 0
    for (node, _), run in sorted(by_incarnation.items()):
        run.sort(key=lambda sample: sample.at_ns)
        for earlier, later in pairwise(run):
            if later.term < earlier.term and later.sent_ns >= earlier.at_ns:
                findings.append(f"{node} went back from term {earlier.term} to {later.term}")
        credible = _settled(run) if term_lags else run
        excused += len(run) - len(credible)
        for sample in credible:
            if sample.leader:
                witnesses[sample.term].setdefault(sample.leader, sample)
    for term, claims in sorted(witnesses.items()):
        if len(claims) > 1:
            names = "; ".join(f"{s.node} names {leader:x}" for leader, s in sorted(claims.items()))
            findings.append(f"term {term} has {len(claims)} leaders: {names}")
    return LeadershipResult(samples, {term: sorted(claims) for term, claims in witnesses.items()}, excused, findings)


def _settled(run: list[StatusSample]) -> list[StatusSample]:
    """Return the samples except those that may report a new leader with the previous leader's term."""
    kept: list[StatusSample] = []
    first = run[0]  # the first sample that reported the current leader
    term, inherited = run[0].term, True
    leader = 0
    for sample in run:
        if sample.leader == 0:
            kept.append(sample)
            continue
        if sample.term != term:
            leader, term, inherited = sample.leader, sample.term, False
        elif sample.leader != leader:
            leader, first, inherited = sample.leader, sample, True
        applied_since = sample.revision > first.revision
        if not inherited or (applied_since and sample.at_ns - first.at_ns >= SETTLE_NS):
            kept.append(sample)
    return kept


def elections_between(statuses: Iterable[StatusSample], begin_ns: int, end_ns: int) -> set[tuple[int, int]]:
    """Return all (term, leader) pairs reported in a time window. Leader 0 means no leader."""
    return {(s.term, s.leader) for s in statuses if s.answered and begin_ns <= s.at_ns <= end_ns}
