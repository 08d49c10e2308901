"""The state of each source's backups, as `plasma backup status` and the console show it. No I/O."""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from plasmacloud.backup.coverage import (
    Coverage,
    defects_of,
    find_dependent,
    find_uncovered,
    last_verified_ns,
    unstarted_copies,
)
from plasmacloud.backup.gaps import STORE, Setup
from plasmacloud.backup.records import Defects, Report
from plasmacloud.vmc.model.inventory import Inventory


class SourceCoverage(msgspec.Struct, frozen=True, kw_only=True):
    """A source, with the time of its newest verified backup or else 0, and the ``jobs`` that back it up."""

    source: str
    state: str
    verified_ns: int
    damaged: dict[str, str]
    skipped: int
    excluded_disks: list[str]
    warning: str
    error: str
    jobs: list[str] = []


def judge_sources(
    sources: Mapping[str, int],
    reports: Sequence[Report],
    inventory: Inventory,
    coverage: Coverage,
    setup: Setup,
    now_ns: int,
    without_sse_c: Collection[str] = (),
) -> list[SourceCoverage]:
    """Return the state of these sources, given with their creation times, and of all others that need attention."""
    states = dict.fromkeys(sources, "ok")
    states |= dict.fromkeys(find_uncovered(sources, reports, (), now_ns), "no recent backup")
    for state, names in find_dependent(sources, reports, coverage, now_ns).items():
        states |= dict.fromkeys(names, state)
    verified = {name: last_verified_ns(name, created_ns, reports) for name, created_ns in sources.items()}
    for name in sorted({name for report in reports for name in report.defects}):
        if name in sources or not name.startswith(("vms/", "buckets/", "metrics/", "images/")):
            defects = defects_of(name, reports)
            is_damaged = defects.damaged_ns > verified.setdefault(name, last_verified_ns(name, 0, reports))
            state = "damaged" if is_damaged else states.get(name, "ok")
            states[name] = _state_with(defects, state, excludes_sse_c=name in without_sse_c)
    states |= dict.fromkeys(unstarted_copies(inventory), "not backed up until started")
    states |= dict.fromkeys(sorted(coverage.excluded), "excluded")
    states |= dict.fromkeys(coverage.lost, "not restored yet")
    return [
        SourceCoverage(
            source=name or STORE,
            jobs=[] if state == "excluded" else setup.jobs_of(name or STORE, inventory),
            state=state,
            verified_ns=verified[name] if name in verified else last_verified_ns(name, 0, reports),
            damaged=(defects := defects_of(name, reports)).damaged,
            skipped=defects.skipped,
            excluded_disks=list(defects.excluded),
            warning=defects.warning,
            error=defects.error,
        )
        for name, state in states.items()
    ]


def _state_with(defects: Defects, state: str, *, excludes_sse_c: bool = False) -> str:
    """Return the worst state that applies. Missing SSE-C objects make a backup incomplete, unless they are excluded."""
    if defects.error and state != "damaged":
        return "failing"
    return "incomplete" if defects.skipped and not excludes_sse_c and state == "ok" else state
