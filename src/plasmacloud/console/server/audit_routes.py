"""The audit log, as the activity page shows it to administrators."""

import contextlib
from typing import Annotated, Final

import msgspec
from litestar import get
from litestar.params import QueryParameter

from plasmacloud.client import Client
from plasmacloud.common.audit import chain
from plasmacloud.common.audit.entries import Entry
from plasmacloud.common.audit.store import read_before, read_ends
from plasmacloud.common.http_api.guard import needs
from plasmacloud.identity.records import EVERYWHERE

_ROWS: Final = 50
_BATCHES: Final = 100
_MAX_READS: Final = 20
"""A search returns after so many reads, and the user continues it, so that one request never reads years of entries."""

_Before = Annotated[int, QueryParameter(name="before", ge=0, lt=10**12)]
_Search = Annotated[str, QueryParameter(name="q", max_length=500)]


class AuditPage(msgspec.Struct, frozen=True):
    """Entries, newest first. ``before`` continues the list, and is 0 at its end. ``unreadable`` lines are damaged."""

    entries: list[Entry]
    before: int
    unreadable: int


async def read_page(client: Client, before: int, search: str) -> AuditPage:
    """Return the entries before a number, or with 0 the latest, that contain every word of ``search``."""
    before, terms, found, unreadable = before or (await read_ends(client))[1].number + 1, search.lower().split(), [], 0
    for _ in range(_MAX_READS):
        lines, entries = await read_before(client, before, _BATCHES if terms else _ROWS), list[Entry]()
        for line in reversed(lines):
            with contextlib.suppress(msgspec.MsgspecError):
                entries.append(chain.read(line))
        before, unreadable = max(0, before - len(lines)) if lines else 0, unreadable + len(lines) - len(entries)
        found += [entry for entry in entries if all(term in _text_of(entry) for term in terms)]
        if len(found) >= _ROWS or before <= 1:
            break
    return AuditPage(found, before if before > 1 else 0, unreadable)


def _text_of(entry: Entry) -> str:
    parts = entry.who, entry.what, entry.outcome, entry.address, entry.request, entry.details, entry.why, *entry.checks
    return " ".join(parts).lower()


@get("/audit-entries", opt=needs("audit.read", project=EVERYWHERE))
async def list_audit_entries(client: Client, before: _Before = 0, search: _Search = "") -> AuditPage:
    """Return one page of the audit log."""
    return await read_page(client, before, search)
