"""Audits the changes that a command makes with its own access to the store, as root's commands do.

As in a server, an intent precedes the change, and becomes its entry if the command is killed. A store without an audit
log gets none, because only identity servers read it and let it expire.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ExitCode
from plasmacloud.client import Client, ClientError, RequestRefused, Txn, delete
from plasmacloud.common.audit.details import shortened, with_notes
from plasmacloud.common.audit.entries import HEAD, AuditOutcome, Event
from plasmacloud.common.audit.store import prepare
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.tasks.origin import current_origin
from plasmacloud.identity.request_notes import RequestNotes, taking_notes

_SERVICE: Final = "cli"
_APPEND_S: Final = 5.0
_CHANGED_NOTHING: Final = (ExitCode.USAGE, ExitCode.NOT_EXECUTED)


class LocalChange:
    """One change by the local account, whose name nothing has verified."""

    def __init__(self, what: str, request: str = "") -> None:
        self.notes = RequestNotes()
        self.intent = ""
        self._event = Event(
            at_s=time.time(),
            service=_SERVICE,
            who=shortened(f"local:{current_origin().user}"),
            what=shortened(what),
            outcome=AuditOutcome.DONE,
            request=shortened(request),
        )

    async def begin(self, client: Client) -> None:
        """Store the intent, unless the store is full or its user may not write the log. Raises `ClientError`."""
        with contextlib.suppress(RequestRefused):
            if (await client.get(HEAD, count_only=True)).count:
                self.intent = await Audit(_SERVICE, client).begin(self._event)

    async def finish(self, client: Client, error: BaseException | None) -> None:
        """Replace the intent by an entry. If the store fails, the intent stays."""
        what = shortened(next(iter(self.notes.checks), self._event.what))
        event = with_notes(replace(self._event, at_s=time.time(), what=what), self.notes)
        if error is not None:  # Its message is left out, because it may quote a secret argument.
            refused = getattr(error, "exit_code", None) in _CHANGED_NOTHING
            event = replace(
                event, outcome=AuditOutcome.REFUSED if refused else AuditOutcome.FAILED, why=type(error).__name__
            )
        with contextlib.suppress(ClientError, TimeoutError):
            async with asyncio.timeout(_APPEND_S):
                while self.intent:
                    entry = await prepare(client, [event])
                    if (await client.txn(Txn().when(entry.unchanged).then(*entry.ops, delete(self.intent)))).succeeded:
                        return


@contextlib.asynccontextmanager
async def audited(client: Client, what: str, request: str = "") -> AsyncIterator[None]:
    """Audit the block, whose first permission check replaces ``what``. It does not run if the store is down."""
    change = LocalChange(what, request)
    await change.begin(client)
    try:
        with taking_notes(change.notes):
            yield
    except BaseException as error:
        await change.finish(client, error)
        raise
    await change.finish(client, None)
