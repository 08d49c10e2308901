"""Totals and summaries of the unsynced data that a scenario's power cuts dropped. No I/O.

``report.json`` has the totals as ``power_cuts``. Dropped bytes are not lost writes: a correct system has not
acknowledged them, or has them on another node. Older evidence without these events keeps its verdict, and its report
says that only processes were killed.
"""

from collections.abc import Sequence
from typing import Final

from plasmacloud.base.units import counted
from plasmacloud.lab.engine.result import PowerCutTotals
from plasmacloud.verify.checks import Check, Verdict, shorten
from plasmacloud.verify.events import Event, FaultInjected, UnsyncedDropped

TRACKING_CHECK: Final = "writes-tracked"
_POWER_FAULTS: Final = ("power-", "storage-off")
_NAMED_FILES: Final = 5


def total_power_cuts(events: Sequence[Event]) -> PowerCutTotals | None:
    """Return the totals, or None if the scenario cut no power."""
    found = [event for event in events if isinstance(event, UnsyncedDropped)]
    if not found:
        if any(isinstance(event, FaultInjected) and event.fault.startswith(_POWER_FAULTS) for event in events):
            return PowerCutTotals(0, 0, [], ["the evidence records no rollback of unsynced writes"])
        return None
    return PowerCutTotals(
        cuts=sum(not event.problem for event in found),
        dropped_bytes=sum(event.dropped_bytes for event in found),
        untracked=sorted({name for event in found for name in event.untracked}),
        problems=sorted({event.problem for event in found if event.problem}),
    )


def check_writes_tracked(events: Sequence[Event]) -> Check | None:
    """Return an inconclusive check if a power cut may have kept unsynced data that it was meant to drop."""
    cuts = [event for event in events if isinstance(event, UnsyncedDropped)]
    gaps = [cut.gap for cut in cuts if cut.gap]
    if not gaps:
        return None
    measured = f"{len(gaps)} of {len(cuts)} power cuts could not drop all unsynced data"
    return Check(TRACKING_CHECK, Verdict.INCONCLUSIVE, measured, "0", shorten(dict.fromkeys(gaps)))


def short_summary(totals: PowerCutTotals) -> str:
    """Return a few words for the line that ends a scenario."""
    if not totals.cuts:
        return "only processes were killed"
    return f"{totals.dropped_bytes:,} unsynced bytes dropped"


def summary(totals: PowerCutTotals) -> str:
    """Return the dropped bytes together with everything that the power cuts could not do."""
    problems = "; ".join(totals.problems)
    if not totals.cuts:
        return f"only processes were killed, and unsynced writes survived: {problems}"
    parts = [f"{totals.dropped_bytes:,} unsynced bytes dropped in {counted(totals.cuts, 'power cut')}"]
    if totals.untracked:
        more = len(totals.untracked) - _NAMED_FILES
        files = ", ".join(totals.untracked[:_NAMED_FILES]) + (f" and {more} more" if more > 0 else "")
        parts.append(f"only processes were killed for {files}")
    if problems:
        parts.append(f"in the other cuts only processes were killed: {problems}")
    return "; ".join(parts)
