"""The checks of ``cluster-year``, as pure functions of its evidence."""

from collections.abc import Collection, Sequence
from statistics import median
from typing import Final, NamedTuple

from plasmacloud.lab.engine.result import Trend
from plasmacloud.lab.targets.cluster.storm.journal import Observations
from plasmacloud.lab.targets.cluster.year.calendar import BACKUPS, MONTHS, PATCH_DAY, POWER_CUT, TURNOVER, events_of
from plasmacloud.lab.targets.cluster.year.observations import (
    BACKUP_RETENTION,
    CERTIFICATE,
    STORE_HISTORY,
    TASK_HISTORY,
    VM_QUOTA,
    YearObservations,
)
from plasmacloud.verify.checks import Check, Verdict


class Gauge(NamedTuple):
    """A resource that must level off. ``tolerance`` is the relative growth that counts as noise."""

    title: str
    unit: str
    tolerance: float


GAUGES: Final = {
    "store-size": Gauge("Store size", "MiB", 0.15),
    "store-keys": Gauge("Keys in the store", "", 0.03),
    "files": Gauge("Files", "", 0.05),
    "pool-size": Gauge("Data in the pool", "MiB", 0.10),
    "memory": Gauge("Memory of the roles", "MiB", 0.05),
    "descriptors": Gauge("File descriptors", "", 0.05),
    "idle-cpu": Gauge("Idle CPU time", "% of a core", 0.25),
}
_RULES: Final = {
    # check: the beginning of the storm's rules that it covers, and what must hold
    "restarts": ("restraint/restart", "no guest restarts unless that was requested or its host lost power"),
    "full-copies": ("restraint/full-copy", "only a replaced drive or a power cut causes a full copy of a disk"),
    "data": ("data/", "every replica and snapshot has every acknowledged write"),
    "truth": ("truth/", "the cluster has the objects and settings that were requested"),
    "healing": ("healing/", "the cluster is fully protected after each event, and spread and balanced each month"),
    "leftovers": ("leftovers/", "deleted objects leave nothing behind"),
}
_LIMITS: Final = {
    STORE_HISTORY: PATCH_DAY,
    TASK_HISTORY: PATCH_DAY,
    CERTIFICATE: PATCH_DAY,
    BACKUP_RETENTION: BACKUPS,
    VM_QUOTA: TURNOVER,
}
"""The event that drives the cluster to each limit."""
_SEVERAL: Final = 3


def judge_year(
    journal: Observations, year: YearObservations, months: int, parts: Collection[str], failover_max_ms: float
) -> list[Check]:
    """Return all checks. A run of less than a year is too short to judge limits and growth."""
    checks = [*(check_rule(name, journal) for name in _RULES), check_commands(journal)]
    if months >= MONTHS:
        checks.append(check_limits(year, parts))
        checks += [check_level(name, year.usage.get(name, []), months) for name in GAUGES]
    if POWER_CUT in parts:
        checks.append(check_power_cut(year, failover_max_ms))
    return [*checks, check_calendar(year, months, parts)]


def check_rule(name: str, journal: Observations) -> Check:
    """Report what the storm's model has found. A rule that was never tested proves nothing."""
    prefix, threshold = _RULES[name]
    problems = [f"month {each.round}: {each.text}" for each in journal.findings if each.rule.startswith(prefix)]
    tests = sum(count for rule, count in journal.tests.items() if rule.startswith(prefix))
    measured = f"{len(problems)} violations in {tests} tests"
    return Check.of(name, problems, measured, threshold).needs(tests)


def check_commands(journal: Observations) -> Check:
    """Check that every command worked at the first attempt, and that the cluster asked for no further one."""
    findings = [f"month {each.round}: {each.text}" for each in journal.interventions]
    measured = f"{len(journal.interventions)} of {journal.commands} commands failed or were unplanned"
    return Check.of("commands", findings, measured, "none").needs(journal.commands)


def check_limits(year: YearObservations, parts: Collection[str]) -> Check:
    """Check that the cluster has really aged: each of its scaled limits took effect several times."""
    counts = {limit: year.limits.get(limit, 0) for limit, event in _LIMITS.items() if event in parts}
    rare = [f"the limit '{limit}' took effect {count} times" for limit, count in counts.items() if count < _SEVERAL]
    measured = ", ".join(f"{limit}: {count}" for limit, count in counts.items())
    return Check.of("limits", rare, measured, f"each is reached {_SEVERAL} times", Verdict.INCONCLUSIVE)


def trend_of(name: str, values: Sequence[float]) -> Trend:
    """Derive a gauge's limit for the last third of the run from the middle third. The first third is the warm-up."""
    gauge, third = GAUGES[name], len(values) // 3
    if len(values) < MONTHS:
        return Trend(gauge.title, gauge.unit, list(values))
    limit = median(values[-2 * third : -third]) * (1 + gauge.tolerance)
    return Trend(gauge.title, gauge.unit, list(values), limit, third)


def check_level(name: str, values: Sequence[float], months: int) -> Check:
    """Check that a resource has stopped growing. Medians keep a single busy month from deciding."""
    trend = trend_of(name, values)
    if trend.limit is None or len(values) < months or not all(values):
        measured = f"measured in {sum(map(bool, values))} of {months} months"
        return Check(name, Verdict.INCONCLUSIVE, measured, "levels off")
    last = median(values[-trend.judged :])
    return Check(
        name,
        Verdict.PASS if last <= trend.limit else Verdict.FAIL,
        f"{trend.amount(last)} in the last {trend.judged} months",
        f"{trend.amount(trend.limit)}, {GAUGES[name].tolerance:.0%} above the {trend.judged} months before",
    )


def check_power_cut(year: YearObservations, limit_ms: float) -> Check:
    """Check that all guests of the fullest host wrote again in time."""
    threshold, times = f"{limit_ms / 1000:g} s", year.failovers_ms
    if not times:
        return Check(POWER_CUT, Verdict.INCONCLUSIVE, "no failover was completed", threshold)
    findings = [f"{vm} was down for {ms / 1000:.1f} s" for vm, ms in times.items() if ms > limit_ms]
    measured = f"{len(times)} guests wrote again within {max(times.values()) / 1000:.1f} s"
    return Check.of(POWER_CUT, findings, measured, threshold)


def check_calendar(year: YearObservations, months: int, parts: Collection[str]) -> Check:
    """Check that every planned event has happened."""
    planned = [(month, event) for month in range(1, months + 1) for event in events_of(month, months, parts)]
    planned += [(months, POWER_CUT)] if POWER_CUT in parts else []
    finished = {(event.month, event.name) for event in year.events}
    missing = [f"month {month}: {event} did not finish" for month, event in planned if (month, event) not in finished]
    measured = f"{len(planned) - len(missing)} of {len(planned)} events, with {len(year.reboots_ms)} reboots"
    return Check.of("calendar", missing[:1], measured, "all", Verdict.INCONCLUSIVE)
