"""Computes a VM's two recovery times: until it runs again, and until its application writes again."""

from collections.abc import Sequence

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, changes_of, last_move
from plasmacloud.lab.targets.vmc.store_records import ReportSeen
from plasmacloud.verify.checks import Check
from plasmacloud.verify.statistics import summarize

Times = list[tuple[Failover, float | None]]
"""A recovery time in milliseconds for each failover, or None if the VM never recovered."""


def until_running(found: Sequence[Failover], evidence: Evidence) -> Times:
    """Return the time from each fault until the lab saw a host report the restarted VM as running.

    Only the generation in which the application recovered counts, not an earlier one that was abandoned.
    """
    times: Times = []
    for each in found:
        generation = each.owner.generation if each.owner is not None else 0
        seen = (
            change.at_ns
            for change in changes_of(evidence, "reports", each.vm)
            if (report := change.read(ReportSeen)).generation == generation > each.before.generation
            and report.state == "running"
        )
        at_ns = next(seen, None)
        times.append((each, None if at_ns is None else (at_ns - each.fault_ns) / 1e6))
    return times


def paused_by_migration(found: Sequence[Failover], evidence: Evidence) -> Times:
    """Return how long each migration paused the guest, according to the two hosts' records."""
    times: Times = []
    for each in found:
        moved = each.owner is not None and each.owner.generation > each.before.generation
        move = last_move(evidence, each.vm, each.owner.generation) if moved and each.owner is not None else None
        known = move is not None and move.stopped_ns and move.running_ns
        times.append((each, (move.running_ns - move.stopped_ns) / 1e6 if move is not None and known else None))
    return times


def check_times(case: Case, name: str, times: Times, what: str) -> Check:
    """Check times against the thresholds ``NAME_p50_ms`` and ``NAME_max_ms``. ``what`` describes the awaited event."""
    median, most = case.plan.threshold(f"{name}_p50_ms"), case.plan.threshold(f"{name}_max_ms")
    threshold = f"p50 <= {median:g} ms, max <= {most:g} ms"
    problems = [f"{each} never {what}" for each, ms in times if ms is None]
    problems += [f"{each} {what} after {ms:.0f} ms" for each, ms in times if ms is not None and ms > most]
    values = [ms for _, ms in times if ms is not None]
    if not values:
        return Check.of(name, problems, f"no VM {what}", threshold).needs(values)
    summary = summarize(values)
    if summary.p50 > median:
        problems.append(f"the median is above {median:g} ms")
    measured = f"the VM {what} after p50 {summary.p50:.0f} ms, max {summary.maximum:.0f} ms, n {summary.n}"
    return Check.of(name, problems, measured, threshold)
