"""Keeps the reports in the store, from which status reads, in step with the backups at a destination."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import msgspec

from plasmacloud.backup.records import REPORTS, Backup, Defects, Report
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite

Listings = Mapping[str, Sequence[Backup]]
"""The backups of some sources, newest first."""
ListSources = Callable[[Sequence[str]], Awaitable[Listings]]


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


async def recheck_listings(
    reports: Iterable[Report], listings: Listings, errors: Mapping[str, str], list_again: ListSources
) -> Listings:
    """Return the listings, after listing each source again whose listing differs from a report.

    Runs overlap, so a report may be newer than a listing. The errors of ``list_again`` are passed on.
    """
    disputed = {source for report in reports for source in _disputed_sources(report, listings, errors)}
    return {**listings, **await list_again(sorted(disputed))} if disputed else listings


async def refresh_reports(
    client: Client, folder: str, listings: Listings, errors: Mapping[str, str], list_again: ListSources | None = None
) -> None:
    """Update the reports of all machines that back up these sources to ``folder``. Raises `ClientError`.

    ``list_again`` is as for `recheck_listings`. Without it, the listings are taken to be current.
    """
    reports = []
    for stored in await client.get(REPORTS, prefix=True):
        with contextlib.suppress(msgspec.MsgspecError):
            if (report := msgspec.json.decode(stored.value, type=Report)).folder == folder:
                reports.append((stored, report))
    if list_again is not None:
        listings = await recheck_listings([report for _, report in reports], listings, errors, list_again)
    for stored, report in reports:
        if (updated := _refreshed(report, listings, errors)) != report:
            unchanged = mod_revision(stored.key) == stored.mod_revision
            await client.txn(Txn().when(unchanged).then(put(stored.key, rewrite(stored, updated))))


def _refreshed(report: Report, listings: Listings, errors: Mapping[str, str]) -> Report:
    """Return the report with the state of those listed sources that it already covers."""
    shared = {source: backups for source, backups in listings.items() if source in report.others}
    # By default, each machine keeps the store's backups on its own disk, at the same path as the others.
    if any(each.taken_ns == report.last_ns for each in listings.get("", ())):
        shared[""] = listings[""]
    return with_listings(report, shared, errors)


def _disputed_sources(report: Report, listings: Listings, errors: Mapping[str, str]) -> list[str]:
    """Return the sources whose verified backup or defects the listings would change in the report."""

    def entry(of: Report, source: str) -> tuple[int | None, Defects | None]:
        return of.others.get(source) if source else of.proven_ns, of.defects.get(source)

    updated = _refreshed(report, listings, errors)
    return [source for source in listings if entry(updated, source) != entry(report, source)]
