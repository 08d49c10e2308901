"""Keeps the reports in the store, from which status reads, in step with the backups at a destination."""

import contextlib
from collections.abc import Mapping, Sequence

import msgspec

from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.operations.backup.records import REPORTS, Backup, Defects, Report

Listings = Mapping[str, Sequence[Backup]]
"""The backups of some sources, newest first."""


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


async def refresh_reports(client: Client, folder: str, listings: Listings, errors: Mapping[str, str]) -> None:
    """Update the reports of all machines that back up these sources to ``folder``. Raises `ClientError`."""
    for stored in await client.get(REPORTS, prefix=True):
        with contextlib.suppress(msgspec.MsgspecError):
            report = msgspec.json.decode(stored.value, type=Report)
            shared = {source: backups for source, backups in listings.items() if source in report.others}
            # By default, each machine keeps the store's backups on its own disk, at the same path as the others.
            if any(each.taken_ns == report.last_ns for each in listings.get("", ())):
                shared[""] = listings[""]
            if report.folder == folder and (updated := with_listings(report, shared, errors)) != report:
                unchanged = mod_revision(stored.key) == stored.mod_revision
                await client.txn(Txn().when(unchanged).then(put(stored.key, msgspec.json.encode(updated))))
