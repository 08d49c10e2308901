"""Checks shared by all election scenarios: the outages that writers saw, and the leader of each epoch.

The checks are pure functions of the run's record. A write's revision is the number of the epoch that fenced it.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from plasmacloud.lab.engine.checks import Case, Outage, check_longest
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import ProcessEnded
from plasmacloud.verify.history import acknowledged
from plasmacloud.verify.order import backwards

LEADER_FAULTS = ("terminate", "kill")


def leader_trials(case: Case, *faults: str) -> list[Trial]:
    """Return the trials that stopped the leader, optionally only those with one of the given faults."""
    wanted = faults or LEADER_FAULTS
    return [trial for trial in case.trials if trial.fault is not None and trial.fault.fault in wanted]


def outages_of(case: Case, *faults: str) -> list[Outage]:
    """Return the write outages in the trials that `leader_trials` selects."""
    numbers = {trial.number for trial in leader_trials(case, *faults)}
    return [outage for outage in case.outages if outage.trial in numbers]


def check_client_rto(case: Case) -> Check:
    """Check the longest gap between acknowledged fenced writes around each leader failure against ``rto_max_ms``."""
    outages = outages_of(case)
    values = [(outage.trial, outage.gap.length_ms) for outage in outages]
    open_trials = [outage.trial for outage in outages if outage.gap.open]
    return check_longest("client-rto", values, open_trials, case.plan.threshold("rto_max_ms"))


def check_one_leader_per_epoch(case: Case) -> Check:
    """Check that no two servers ever reported being the leader of the same epoch."""
    claims: dict[int, set[str]] = defaultdict(set)
    for sample in case.record.statuses:
        if sample.claims_leadership:
            claims[sample.term].add(sample.node)
    findings = [
        f"epoch {epoch}: {', '.join(sorted(nodes))} each claimed leadership"
        for epoch, nodes in sorted(claims.items())
        if len(nodes) > 1
    ]
    measured = f"{len(claims)} epochs in {len(case.record.statuses)} recorded status responses"
    check = Check.of("one-leader-per-epoch", findings, measured, "at most 1 leader per epoch")
    return check.needs(claims, "no server ever claimed leadership")


def check_fence(case: Case) -> Check:
    """Check that a write sent after another was acknowledged never carries an older epoch.

    In other words, once a new leader has written, the old leader's writes are rejected. Runs in O(n log n).
    """
    acked = acknowledged(case.record.history)
    findings = [
        f"{op.key}: accepted by {op.node} in epoch {op.revision} after {newer.node} had acknowledged "
        f"{newer.key} in epoch {newer.revision}"
        for newer, op in backwards(acked)
    ]
    measured = f"{len(findings)} of {len(acked)} acknowledged writes had a stale epoch"
    return Check.of("fence", findings, measured, "0 stale").needs(acked, "no write was acknowledged")


def check_clean_stops(case: Case) -> Check:
    """Check that every server that received SIGTERM exited with a clean status."""
    allowed = case.plan.traits.graceful_statuses
    ends = [end for trial in leader_trials(case, "terminate") for end in trial.ended]
    findings = list(_unclean(ends, allowed))
    check = Check.of("clean-stop", findings, f"{len(ends) - len(findings)} of {len(ends)} clean", "all clean")
    return check.needs(ends, "no server received SIGTERM")


def _unclean(ends: Iterable[ProcessEnded], allowed: Sequence[int]) -> Iterable[str]:
    for end in ends:
        if end.status not in allowed:
            yield f"trial {end.trial}: {end.node} (process {end.pid}) exited with status {end.status}"


def outage_distributions(case: Case) -> dict[str, list[float]]:
    """Return the distributions of write outages: overall, by kind of fault, and by phase of the failover."""
    every = outages_of(case)
    found: dict[str, list[float]] = {"rto_ms": [outage.gap.length_ms for outage in every]}
    found["rto_term_ms"] = [outage.gap.length_ms for outage in outages_of(case, "terminate")]
    found["rto_kill_ms"] = [outage.gap.length_ms for outage in outages_of(case, "kill")]
    for name in ("detect_ms", "elect_ms", "serve_ms"):
        parts = [getattr(outage, name) for outage in every]
        found[name] = [part for part in parts if part is not None]
    return {name: values for name, values in found.items() if values}
