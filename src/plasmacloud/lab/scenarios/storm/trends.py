"""Checks for degradation during a long run: growing memory use and slower recoveries.

Each node's memory is recorded after every round, and the last third of the run is compared with the first. A node may
grow by `MEMORY_SPREAD_MIB` or by ``memory_max_bytes_per_write`` for each write, whichever is more. Recoveries may take
``recovery_max_growth`` times as long, plus `RECOVERY_SPREAD_MS`. Each write adds a key, which a starting node must
index, so a restart may also take ``restart_max_ms_per_write`` longer for each write.
"""

from collections import defaultdict
from collections.abc import Sequence
from statistics import median
from typing import Final

from plasmacloud.lab.engine.checks import Case
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import MemoryUsed

ROUNDS_MIN: Final = 12
"""The minimum number of rounds needed to detect a trend."""
MEMORY_SPREAD_MIB: Final = 64
"""Growth below this amount is attributed to caches filling up."""
RECOVERY_SPREAD_MS: Final = 500
"""The normal variation of recovery times, because rounds have different faults."""


def ends(values: Sequence[float]) -> tuple[float, float]:
    """Return the medians of the first and the last third of the values."""
    third = -(-len(values) // 3)
    return median(values[:third]), median(values[-third:])


def _writes_between_ends(case: Case) -> int:
    """Estimate the number of writes between the middle of the first third and the middle of the last."""
    return max(1, case.outcomes.ok * 2 // 3)


def memory_mib(case: Case) -> dict[str, list[float]]:
    """Return the memory use of each node after each round."""
    found: dict[str, list[float]] = defaultdict(list)
    for event in case.record.events:
        if isinstance(event, MemoryUsed):
            found[event.node].append(event.resident_kib / 1024)
    return dict(found)


def check_memory(case: Case) -> Check:
    """Check the memory growth of each node relative to the number of writes, since stored data also uses memory."""
    limit_bytes = case.plan.threshold("memory_max_bytes_per_write")
    written = _writes_between_ends(case)
    findings, said = [], []
    samples = memory_mib(case)
    for node, values in sorted(samples.items()):
        first, last = ends(values)
        each_bytes = max(0.0, last - first) * 2**20 / written
        said.append(f"{node} {first:.0f} -> {last:.0f} MiB")
        if last - first > MEMORY_SPREAD_MIB and each_bytes > limit_bytes:
            findings.append(f"{node} grew by {last - first:.0f} MiB, {each_bytes:.0f} bytes for each write")
    check = Check.of("memory-trend", findings, ", ".join(said) or "not measured", f"<= {limit_bytes:g} bytes a write")
    return check.needs(min(map(len, samples.values()), default=0) >= ROUNDS_MIN, f"fewer than {ROUNDS_MIN} rounds")


def check_recovery(case: Case, rejoin_ms: Sequence[tuple[int, float]]) -> Check:
    """Check that late recoveries are not much slower than early ones.

    Rounds with and without a restart are compared separately. Each kind makes up about half of a storm, so a common
    median would describe whichever kind the seed happened to draw more often. That median is used only if one
    kind has too few rounds, or if the evidence has no limit for restarts because an older release recorded it.
    """
    factor = case.plan.threshold("recovery_max_growth")
    limit = f"<= {factor:g} x the first third"
    if len(rejoin_ms) < ROUNDS_MIN:
        return Check(
            "recovery-trend", Verdict.INCONCLUSIVE, "not measured", limit, (f"fewer than {ROUNDS_MIN} rounds",)
        )
    restarted = {trial.number for trial in case.trials if trial.restarts}
    restarts = [time_ms for number, time_ms in rejoin_ms if number in restarted]
    others = [time_ms for number, time_ms in rejoin_ms if number not in restarted]
    per_write_ms = case.plan.thresholds.get("restart_max_ms_per_write")
    if per_write_ms is None or min(len(restarts), len(others)) < ROUNDS_MIN:
        kinds = [("", [time_ms for _, time_ms in rejoin_ms], 0.0)]
    else:
        indexing_ms = per_write_ms * _writes_between_ends(case)
        kinds = [(" with a restart", restarts, indexing_ms), (" without a restart", others, 0.0)]
        limit += f"; restarts + {per_write_ms:g} ms a write"
    findings, measured = [], []
    for kind, times_ms, allowance_ms in kinds:
        first, last = ends(times_ms)
        measured.append(f"p50 {first:.0f} ms, then {last:.0f} ms{kind}")
        if last > factor * first + RECOVERY_SPREAD_MS + allowance_ms:
            findings.append(f"recoveries{kind} took {first:.0f} ms in the first third and {last:.0f} ms in the last")
    return Check.of("recovery-trend", findings, "; ".join(measured), limit)
