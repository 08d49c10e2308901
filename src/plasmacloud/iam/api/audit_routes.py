"""``/v1/audit``: the audit log of all services, line by line as it was written, so that callers can verify it."""

from typing import Annotated

import msgspec
from litestar import Controller, get
from litestar.params import QueryParameter

from plasmacloud.client import Client
from plasmacloud.common.audit.entries import Link
from plasmacloud.common.audit.store import read_after, read_before, read_ends
from plasmacloud.common.authorization.guard import needs
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.problems import FORBIDDEN, STORE, UNAUTHENTICATED, refusals

_READS = refusals(UNAUTHENTICATED, FORBIDDEN, STORE)
_READ = needs("audit.read")
_BATCHES = 200
_After = Annotated[int, QueryParameter(name="after", ge=0, description="The number of the last entry that is known.")]
_Before = Annotated[
    int, QueryParameter(name="before", ge=1, description="The number of the first line of another answer.")
]


class Ends(msgspec.Struct, frozen=True, kw_only=True):
    """``forgotten``: the newest entry that was removed for its age, number 0: none was. ``head``: the newest of all.

    ``log``: which log it is.
    """

    log: str
    forgotten: Link
    head: Link


class Lines(msgspec.Struct, frozen=True):
    """Each an entry in JSON; its SHA-256 is in the next one."""

    lines: list[str]


class AuditRoutes(Controller):
    """Who has changed what, and who was refused."""

    path = "/v1/audit"
    tags = ["audit"]  # noqa: RUF012 - the framework's way

    @get("/", summary="Where the log begins and ends", responses=_READS, opt=_READ)
    async def show_ends(self, client: Client, verifier: Verifier) -> Ends:
        """Keep the head somewhere else: whoever changes older entries later cannot bring it back."""
        forgotten, head = await read_ends(client)
        return Ends(log=verifier.directory.issuer, forgotten=forgotten, head=head)

    @get("/after", summary="The next entries", responses=_READS, opt=_READ)
    async def list_after(self, client: Client, after: _After = 0) -> Lines:
        """The oldest first. None: there are no more."""
        return _as_text(await read_after(client, after, _BATCHES))

    @get("/before", summary="The entries before", responses=_READS, opt=_READ)
    async def list_before(self, client: Client, before: _Before) -> Lines:
        """The oldest first. None: there are no more."""
        return _as_text(await read_before(client, before, _BATCHES))


def _as_text(lines: list[bytes]) -> Lines:
    return Lines([line.decode(errors="replace") for line in lines])
