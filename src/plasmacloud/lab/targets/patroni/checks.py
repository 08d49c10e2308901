"""What must hold for PostgreSQL under Patroni, from the record alone.

Replication is asynchronous, as it is by default: what a primary acknowledged in the moment before it died may be gone.
That is counted and said, and bounded. After a switchover, and for everything older, nothing may be missing.
"""

from collections import defaultdict

import msgspec

from plasmacloud.lab.engine.checks import Case, bad_if, check_longest
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.lab.targets.patroni.steps import CRASH, SWITCHOVER
from plasmacloud.lab.targets.patroni.workload import TIMELINE_SHIFT
from plasmacloud.verify.checks import Check, Verdict, shorten
from plasmacloud.verify.history import Op, Outcome


class Losses(msgspec.Struct, frozen=True):
    """Acknowledged rows that are missing somewhere: those that a crash may take, and all others."""

    excused: list[Op]
    lost: list[Op]


def crash_of(trial: Trial) -> tuple[str, int] | None:
    """Which node crashed in a trial, and when."""
    return next(((fault.nodes[0], fault.at_ns) for fault in trial.faults if fault.fault == CRASH), None)


def losses(case: Case) -> Losses:
    """Every acknowledged row that some node does not have."""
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
    """Nothing acknowledged is lost, but for what had not left a primary that crashed."""
    found = losses(case)
    verdict, findings = bad_if(
        f"lost {op.key}, acknowledged by {op.node} in trial {op.trial}, not just before its crash" for op in found.lost
    )
    if verdict is Verdict.PASS and (case.ledger.unread or not case.record.readings):
        verdict, findings = Verdict.INCONCLUSIVE, shorten(case.ledger.unread or ["nothing was read back"])
    measured = f"{len(found.lost)} of {case.ledger.acknowledged} acknowledged rows lost"
    if found.excused:
        measured += f", and {len(found.excused)} that had not been replicated when their primary crashed"
    limit = f"0, but for the last {case.plan.threshold('unreplicated_max_ms'):g} ms before a crash"
    return Check("rpo", verdict, measured, limit, findings)


def check_one_primary(case: Case) -> Check:
    """One node for each timeline, and none takes a write when a later timeline has taken one."""
    writes = sorted((op for op in case.record.history if op.outcome is Outcome.OK), key=lambda op: op.invoke_ns)
    nodes: dict[int, set[str]] = defaultdict(set)
    for op in writes:
        nodes[op.revision >> TIMELINE_SHIFT].add(op.node)
    for sample in case.record.statuses:
        if sample.claims_leadership:
            nodes[sample.term].add(sample.node)
    findings = [f"timeline {n}: {' and '.join(sorted(who))} took writes" for n, who in nodes.items() if len(who) > 1]
    begun: dict[int, int] = {}  # by timeline: when its first write had been acknowledged
    for op in writes:
        timeline = op.revision >> TIMELINE_SHIFT
        begun[timeline] = min(begun.get(timeline, op.return_ns), op.return_ns)
    for op in writes:
        later = [n for n, at_ns in begun.items() if n > op.revision >> TIMELINE_SHIFT and at_ns < op.invoke_ns]
        if later:
            findings.append(f"{op.node} took {op.key} when timeline {later[0]} had taken writes")
    verdict, found = bad_if(findings)
    if verdict is Verdict.PASS and len(nodes) < 2:
        verdict, found = Verdict.INCONCLUSIVE, ("the primary never changed",)
    return Check("one-primary", verdict, f"{len(nodes)} timelines, {len(writes)} writes", "one at a time", found)


def outages_ms(case: Case, fault: str) -> list[tuple[int, float]]:
    """The longest time without an acknowledged row around each fault of one kind."""
    kinds = {trial.number: trial.fault.fault for trial in case.trials if trial.fault is not None}
    return [(outage.trial, outage.gap.length_ms) for outage in case.outages if kinds[outage.trial] == fault]


def time_checks(case: Case) -> list[Check]:
    """How long until rows were written again, after a crash and after a switchover, as far as there were any."""
    faults = {trial.number: trial.fault.fault for trial in case.trials if trial.fault is not None}
    checks = []
    for name, fault in (("rto", CRASH), ("switchover", SWITCHOVER)):
        if fault in faults.values() or fault == SWITCHOVER:
            never = [outage.trial for outage in case.outages if outage.gap.open and faults[outage.trial] == fault]
            checks.append(check_longest(name, outages_ms(case, fault), never, case.plan.threshold(f"{name}_max_ms")))
    return checks
