"""The checks for PostgreSQL under Patroni, as pure functions of the record.

Replication is asynchronous, which is the default, so rows that a primary acknowledged just before it crashed may be
lost. Such losses are counted, reported and limited to a time window. No older row may be lost, and a switchover must
lose nothing.
"""

from collections import defaultdict

import msgspec

from plasmacloud.lab.engine.checks import Case, check_longest
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.lab.targets.patroni.steps import CRASH, SWITCHOVER
from plasmacloud.lab.targets.patroni.workload import TIMELINE_SHIFT
from plasmacloud.verify.checks import Check
from plasmacloud.verify.history import Op, Outcome


class Losses(msgspec.Struct, frozen=True):
    """Acknowledged rows missing on some node: ``excused`` ones were written just before a crash, ``lost`` ones not."""

    excused: list[Op]
    lost: list[Op]


def crash_of(trial: Trial) -> tuple[str, int] | None:
    """Return the node that crashed in a trial and the time of the crash, or None."""
    return next(((fault.nodes[0], fault.at_ns) for fault in trial.faults if fault.fault == CRASH), None)


def losses(case: Case) -> Losses:
    """Return every acknowledged row that is missing on some node."""
    window_ns = int(case.plan.threshold("unreplicated_max_ms") * 1e6)
    crashes = [crash for crash in map(crash_of, (*case.trials, *case.unfinished)) if crash is not None]
    missing = case.ledger.lost_keys()
    gone = [op for op in case.record.history if op.key in missing]
    excused = [
        op
        for op in gone
        if any(op.node == node and at_ns - window_ns <= op.return_ns <= at_ns + window_ns for node, at_ns in crashes)
    ]
    return Losses(excused, [op for op in gone if op not in excused])


def check_rows(case: Case) -> Check:
    """Check that no acknowledged row is lost, except rows that a crashed primary had not yet replicated."""
    found = losses(case)
    findings = [
        f"lost {op.key}, acknowledged by {op.node} in trial {op.trial}, not just before its crash" for op in found.lost
    ]
    measured = f"{len(found.lost)} of {case.ledger.acknowledged} acknowledged rows lost"
    if found.excused:
        measured += f", and {len(found.excused)} that had not been replicated when their primary crashed"
    limit = f"0, except in the last {case.plan.threshold('unreplicated_max_ms'):g} ms before a crash"
    check = Check.of("rpo", findings, measured, limit)
    return check.needs(
        not case.ledger.unread and case.record.readings, *(case.ledger.unread or ["nothing was read back"])
    )


def check_one_primary(case: Case) -> Check:
    """Check that each timeline has one writer, and that no node accepts a write after a later timeline has."""
    writes = sorted((op for op in case.record.history if op.outcome is Outcome.OK), key=lambda op: op.invoke_ns)
    nodes: dict[int, set[str]] = defaultdict(set)
    for op in writes:
        nodes[op.revision >> TIMELINE_SHIFT].add(op.node)
    for sample in case.record.statuses:
        if sample.claims_leadership:
            nodes[sample.term].add(sample.node)
    findings = [
        f"timeline {n}: {' and '.join(sorted(who))} accepted writes" for n, who in nodes.items() if len(who) > 1
    ]
    begun: dict[int, int] = {}  # time of each timeline's first acknowledged write
    for op in writes:
        timeline = op.revision >> TIMELINE_SHIFT
        begun[timeline] = min(begun.get(timeline, op.return_ns), op.return_ns)
    for op in writes:
        later = [n for n, at_ns in begun.items() if n > op.revision >> TIMELINE_SHIFT and at_ns < op.invoke_ns]
        if later:
            findings.append(f"{op.node} accepted {op.key} after timeline {later[0]} had accepted writes")
    check = Check.of("one-primary", findings, f"{len(nodes)} timelines, {len(writes)} writes", "one at a time")
    return check.needs(len(nodes) >= 2, "the primary never changed")


def outages_ms(case: Case, fault: str) -> list[tuple[int, float]]:
    """Return (trial, longest time without an acknowledged row) for each fault of one kind."""
    kinds = {trial.number: trial.fault.fault for trial in case.trials if trial.fault is not None}
    return [(outage.trial, outage.gap.length_ms) for outage in case.outages if kinds[outage.trial] == fault]


def time_checks(case: Case) -> list[Check]:
    """Check the write outages of switchovers and, if there were any, of crashes."""
    faults = {trial.number: trial.fault.fault for trial in case.trials if trial.fault is not None}
    checks = []
    for name, fault in (("rto", CRASH), ("switchover", SWITCHOVER)):
        if fault in faults.values() or fault == SWITCHOVER:
            never = [outage.trial for outage in case.outages if outage.gap.open and faults[outage.trial] == fault]
            checks.append(check_longest(name, outages_ms(case, fault), never, case.plan.threshold(f"{name}_max_ms")))
    return checks
