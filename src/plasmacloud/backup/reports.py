"""The reports of backup runs, and the status that results from them and the catalogue. No I/O.

A stored report says which sources a run has visited, and what has failed. Whether a source has a good backup is taken
from the catalogue alone, because backups are also verified, pruned and deleted outside of runs.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from plasmacloud.backup.catalog.entries import Entry
from plasmacloud.backup.records import Backup, Defects, Report
from plasmacloud.vmc.model.inventory import Inventory

Listings = Mapping[str, Sequence[Backup]]
"""The backups of some sources, newest first."""
_States = dict[str, tuple[int, Defects]]
"""The time of each source's newest verified backup, and its defects."""


def with_listings(report: Report, listings: Listings, errors: Mapping[str, str]) -> Report:
    """Return the report with the state of the listed sources. An empty entry in ``errors`` clears a source's error."""
    verified, defects = {"": report.proven_ns, **report.others}, dict(report.defects)
    for source, backups in listings.items():
        verified[source] = max((each.taken_ns for each in backups if each.proven), default=0)
        failed = [each for each in backups if each.failed]
        defects[source] = Defects(
            damaged={each.name: each.problem[:200] for each in failed},
            damaged_ns=failed[0].taken_ns if failed else 0,
            skipped=backups[0].skipped if backups else 0,
            excluded=backups[0].excluded if backups else (),
            warning=backups[0].warning if backups else "",
            error=errors.get(source, defects.get(source, Defects()).error),
        )
    return msgspec.structs.replace(
        report,
        last_ns=max((each.taken_ns for each in listings.get("", ())), default=report.last_ns),
        proven_ns=verified.pop(""),
        others=verified,
        defects={source: each for source, each in defects.items() if each != Defects()},
    )


def keeping_recent_sources(report: Report, since_ns: int, now_ns: int) -> Report:
    """Return an empty report, except for the sources whose verified backup was taken in this period."""
    recent = {source: proven_ns for source, proven_ns in report.others.items() if since_ns <= proven_ns <= now_ns}
    defects = {source: each for source, each in report.defects.items() if source in recent}
    return Report(machine=report.machine, folder=report.folder, others=recent, defects=defects)


def with_catalog(runs: Iterable[Report], entries: Iterable[Entry], inventory: Inventory) -> tuple[Report, ...]:
    """Return the runs' reports with the catalogue's state, and one without a ``machine`` for all of each place."""
    places: dict[str, _States] = {}
    for entry in sorted(entries, key=lambda each: each.newest.taken_ns):  # A name's latest owner comes last.
        since_ns = 0
        if entry.folder.startswith("vms/"):
            vm = inventory.vms.get(entry.folder.removeprefix("vms/"))
            if vm is None or vm.spec is None or entry.newest.identity not in ("", vm.spec.uuid):
                continue
            since_ns = vm.spec.created_ns  # A restored VM keeps its identity, but needs a backup of its own.
        if entry.newest.taken_ns >= since_ns:
            places.setdefault(entry.place, {})[entry.folder] = _state_of(entry, since_ns)
    return (
        *(_with_states(run, _states_of_run(run, places.get(run.folder, {}), inventory)) for run in runs),
        *(_with_states(Report(machine="", folder=place), states) for place, states in places.items()),
    )


def _state_of(entry: Entry, since_ns: int) -> tuple[int, Defects]:
    newest = entry.newest
    failed = [(newest.name, newest.taken_ns, newest.problem[:200])] * newest.failed
    failed += [each for each in entry.damaged if each[1] >= since_ns]
    return newest.taken_ns if newest.proven else entry.verified_ns, Defects(
        damaged={name: problem for name, _, problem in failed},
        damaged_ns=failed[0][1] if failed else 0,
        skipped=newest.skipped,
        excluded=newest.excluded,
        warning=newest.warning,
        in_own_storage=newest.in_own_storage,
        master_keys=newest.master_keys,
    )


def _states_of_run(run: Report, place: _States, inventory: Inventory) -> _States:
    """Return the states of a run's sources. An error counts until its source has a newer verified backup."""
    states = {}
    for source, seen_ns in {"": run.proven_ns, **run.others}.items():
        if source.startswith("vms/") and source.removeprefix("vms/") not in inventory.vms:
            continue
        verified_ns = place[source][0] if source in place else 0
        error = run.defects[source].error if source in run.defects and verified_ns <= seen_ns else ""
        states[source] = verified_ns, Defects(error=error or (run.problem if verified_ns < run.aborted_ns else ""))
    return states


def _with_states(report: Report, states: _States) -> Report:
    verified = {source: at_ns for source, (at_ns, _) in states.items()}
    defects = {source: each for source, (_, each) in states.items() if each != Defects()}
    return msgspec.structs.replace(report, proven_ns=verified.pop("", 0), others=verified, defects=defects)
