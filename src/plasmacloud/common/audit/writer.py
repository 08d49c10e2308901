"""A process's audit log writer: events are buffered immediately and written by a background task."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.supervised import supervised
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.client import Client, ClientError, DeadlineExceeded, OutcomeUnknown, RequestRefused, Unavailable
from plasmacloud.client.calls import NO_SPACE
from plasmacloud.common.audit.entries import INTENTS, AuditOutcome, Event
from plasmacloud.common.audit.pending import Pending
from plasmacloud.common.audit.store import append

ANSWER_S: Final = 1.0
"""How long a response waits for its audit entry.

While the store is down only the first response waits, so that operators who must act are not delayed.
"""
_LEAVING_S: Final = 1.0
DURABLE_S: Final = 20.0
"""How long a request that has an intent waits for its entry, before its outcome is reported as unknown."""
UNRECORDED: Final = "the request may have been executed, but the audit log could not record it in time"
_BATCH: Final = 100

log = get_logger("audit")


class Audit:
    """The audit writer of one ``service``, such as ``vm``."""

    def __init__(self, service: str, client: Client | None = None) -> None:
        self._client = client
        self._intents: list[str] = []  # of the pending changes
        self.service = service
        self._pending = Pending(service)
        self._wake = asyncio.Event()
        self._written: asyncio.Future[None] | None = None  # resolved when the pending changes are written
        self._silent = False
        self._leaving = False

    async def begin(self, event: Event) -> str:
        """Store the intent of a request, and return its key. After `Unavailable`, the request must not be executed.

        The key is empty if the store refuses the write. That must not prevent the deletions that a full store needs.
        """
        if self._client is None:
            return ""
        key = INTENTS + secrets.token_hex(12)
        unfinished = msgspec.structs.replace(event, outcome=AuditOutcome.FAILED, why="the server recorded no result")
        try:
            await _put_idempotent(self._client, key, msgspec.json.encode(unfinished))
        except RequestRefused:
            return ""
        except ClientError as error:
            if NO_SPACE in str(error):  # A full etcd does not say whether it has refused the write.
                return ""
            raise Unavailable("the store does not answer, so the request was not executed", hint=error.hint) from error
        return key

    async def withdraw(self, intent: str) -> None:
        """Delete the intent of a request that has changed nothing. Never raises."""
        if intent and self._client is not None:
            with contextlib.suppress(ClientError):
                await self._client.delete(intent)

    async def record_change(self, event: Event, intent: str = "") -> bool:
        """Record a change, and return whether it may be acknowledged. Never raises.

        With an ``intent``, that requires a written entry. Otherwise the entry is only buffered if the store is down.
        """
        self._pending.add_change(event)
        self._wake.set()
        if self._written is None:
            self._written = asyncio.get_running_loop().create_future()
        if intent:
            self._intents.append(intent)
        if intent and event.outcome is AuditOutcome.DONE:
            _, late = await asyncio.wait({self._written}, timeout=DURABLE_S)
            return not late
        if not self._silent:
            _, late = await asyncio.wait({self._written}, timeout=ANSWER_S)
            self._silent = bool(late)
        return True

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
            await wait_for_event(self._wake, due_s)
        await self._write_due(client)

    async def _write_due(self, client: Client) -> None:
        events, written = self._pending.take(time.time(), at_last=self._leaving), self._written
        intents, self._intents, self._written = self._intents, [], None
        for start in range(0, len(events), _BATCH):
            is_last = start + _BATCH >= len(events)
            await append(client, events[start : start + _BATCH], intents[:_BATCH] if is_last else ())
            self._silent = False
        if written is not None:
            written.set_result(None)
        for intent in intents[_BATCH:]:
            await self.withdraw(intent)

    def leave(self) -> None:
        """Make `write` flush the pending events and return."""
        self._leaving = True
        self._wake.set()


async def _put_idempotent(client: Client, key: str, value: bytes) -> None:
    """Write a key, and repeat that once if the response was lost, as happens when the store's leader changes."""
    try:
        await client.put(key, value)
    except OutcomeUnknown as error:
        if isinstance(error, DeadlineExceeded):
            raise
        await client.put(key, value)


@contextlib.asynccontextmanager
async def open_audit(client: Client, service: str) -> AsyncIterator[Audit]:
    """Yield an audit writer whose background task runs for the duration of the block."""
    audit = Audit(service, client)
    writing = asyncio.ensure_future(supervised("writing the audit log", lambda: audit.write(client)))
    try:
        yield audit
    finally:
        audit.leave()
        _, late = await asyncio.wait([writing], timeout=_LEAVING_S)
        if late:
            log.warning("final audit log entries were lost: the store did not answer before shutdown")
            writing.cancel()
            await asyncio.wait([writing])
