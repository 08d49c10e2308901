"""``/v1/audit``: the audit log of all services, served as the exact lines so that clients can verify it."""

from typing import Annotated

import msgspec
from litestar import Controller, get
from litestar.params import QueryParameter

from plasmacloud.base.problems import FORBIDDEN, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.audit.entries import Link
from plasmacloud.common.audit.store import read_after, read_before, read_ends
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.verifier import Verifier

_READS = refusals(UNAUTHENTICATED, FORBIDDEN, STORE)
_READ = needs("audit.read")
_BATCHES = 200
_After = Annotated[int, QueryParameter(name="after", ge=0, description="Return the entries after this number.")]
_Before = Annotated[
    int, QueryParameter(name="before", ge=1, description="The first entry number of the previous response.")
]


class Ends(msgspec.Struct, frozen=True, kw_only=True):
    """The bounds of the audit log.

    ``log`` identifies the log. ``forgotten`` is the newest expired entry (number 0 if none), and ``head`` is the newest
    entry.
    """

    log: str
    forgotten: Link
    head: Link


class Lines(msgspec.Struct, frozen=True):
    """Audit entries as JSON lines. Each line's SHA-256 is recorded in the next."""

    lines: list[str]


class AuditRoutes(Controller):
    """Routes for reading the audit log."""

    path = "/v1/audit"
    tags = ["audit"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="Get the bounds of the log", responses=_READS, opt=_READ)
    async def show_ends(self, client: Client, verifier: Verifier) -> Ends:
        """Return the log's bounds. Keep the head elsewhere to detect later changes to older entries."""
        forgotten, head = await read_ends(client)
        return Ends(log=verifier.directory.issuer, forgotten=forgotten, head=head)

    @get("/after", summary="List later entries", responses=_READS, opt=_READ)
    async def list_after(self, client: Client, after: _After = 0) -> Lines:
        """Return the entries after a number, oldest first. An empty list means that there are no more."""
        return _as_text(await read_after(client, after, _BATCHES))

    @get("/before", summary="List earlier entries", responses=_READS, opt=_READ)
    async def list_before(self, client: Client, before: _Before) -> Lines:
        """Return the entries before a number, oldest first. An empty list means that there are no more."""
        return _as_text(await read_before(client, before, _BATCHES))


def _as_text(lines: list[bytes]) -> Lines:
    return Lines([line.decode(errors="replace") for line in lines])
