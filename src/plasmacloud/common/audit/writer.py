"""A process's audit log writer: events are buffered immediately and written by a background task."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.audit.entries import Event
from plasmacloud.common.audit.pending import Pending
from plasmacloud.common.audit.store import append

ANSWER_S: Final = 1.0
"""How long a response waits for its audit entry.

While the store is down only the first response waits, so that operators who must act are not delayed.
"""
_LEAVING_S: Final = 1.0

log = get_logger("audit")


class Audit:
    """The audit writer of one ``service``, such as ``vm``."""

    def __init__(self, service: str) -> None:
        self.service = service
        self._pending = Pending(service)
        self._wake = asyncio.Event()
        self._written: asyncio.Future[None] | None = None  # resolved when the pending changes are written
        self._silent = False
        self._leaving = False

    async def record_change(self, event: Event) -> None:
        """Record a change, waiting until it is written or, if the store is down, buffered. Never raises."""
        self._pending.add_change(event)
        self._wake.set()
        if self._written is None:
            self._written = asyncio.get_running_loop().create_future()
        if not self._silent:
            _, late = await asyncio.wait({self._written}, timeout=ANSWER_S)
            self._silent = bool(late)

    def record_refusal(self, event: Event) -> None:
        """Record a refusal without waiting. It is written or counted later."""
        self._pending.add_refusal(event)
        self._wake.set()

    async def write(self, client: Client) -> None:
        """Write events as they become due until `leave` is called, then flush the rest."""
        while not self._leaving:
            due_s = self._pending.due_in(time.time())
            if due_s == 0:
                await self._write_due(client)
                continue
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(due_s):
                    await self._wake.wait()
        await self._write_due(client)

    async def _write_due(self, client: Client) -> None:
        events, written = self._pending.take(time.time(), at_last=self._leaving), self._written
        self._written = None
        if events:
            await append(client, events)
            self._silent = False
        if written is not None:
            written.set_result(None)

    def leave(self) -> None:
        """Make `write` flush the pending events and return."""
        self._leaving = True
        self._wake.set()


@contextlib.asynccontextmanager
async def open_audit(client: Client, service: str) -> AsyncIterator[Audit]:
    """Yield an audit writer whose background task runs for the duration of the block."""
    audit = Audit(service)
    writing = asyncio.ensure_future(audit.write(client))
    try:
        yield audit
    finally:
        audit.leave()
        _, late = await asyncio.wait([writing], timeout=_LEAVING_S)
        if late:
            log.warning("final audit log entries were lost: the store did not answer before shutdown")
            writing.cancel()
            await asyncio.wait([writing])
