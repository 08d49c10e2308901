"""The audit log of operator actions and refused requests, stored in the append-only table ``ha_audit``.

Each entry is also logged immediately. While the database is unreachable, entries are buffered and later written in
order; if the buffer overflows, the oldest are dropped and counted. A request is never refused because its audit entry
cannot be written, since a database outage is exactly when operators need to act.
"""

import asyncio
from collections import deque
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.election.server.database import Database

_KEPT = 1000
_TIMEOUT_S = 2.0
_RETRY_S = 1.0
_INSERT = """
INSERT INTO ha_audit (at, election, node_id, operator, action, outcome, details)
VALUES ($1, $2, $3, $4, $5, $6, $7::text::jsonb)
"""

log = get_logger("election")


class AuditEntry(msgspec.Struct, frozen=True):
    """One audit record. ``outcome`` is ``requested``, ``done``, ``refused`` or ``failed``; ``at`` is UTC."""

    operator: str
    action: str
    outcome: str
    details: dict[str, Any]
    at: datetime


class Audit:
    """The audit writer of one server. Without a ``database``, entries go only to the log."""

    def __init__(self, database: Database | None, *, election: str, node_id: str) -> None:
        self._database = database
        self._election = election
        self._node_id = node_id
        self._waiting: deque[AuditEntry] = deque()
        self._writer: asyncio.Task[None] | None = None
        self.lost = 0

    @property
    def waiting(self) -> int:
        """The number of entries not yet written to the database."""
        return len(self._waiting)

    async def record(self, operator: str, action: str, outcome: str, **details: Any) -> None:
        """Log an entry and write it to the database, buffering it if the database is unreachable. Never raises."""
        entry = AuditEntry(operator, action, outcome, details, datetime.now(UTC))
        log.info("audit", operator=operator, action=action, outcome=outcome, **details)
        if self._database is None:
            return
        if len(self._waiting) == _KEPT:
            self._waiting.popleft()
            self.lost += 1
        self._waiting.append(entry)
        if self._writer is None or self._writer.done():
            self._writer = asyncio.get_running_loop().create_task(self._write())
        await asyncio.wait({self._writer}, timeout=_TIMEOUT_S)

    async def close(self) -> None:
        """Wait briefly for buffered entries to be written. Any that remain exist only in the log."""
        if self._writer is not None:
            await asyncio.wait({self._writer}, timeout=_RETRY_S)
            await cancel_all(self._writer)
        if self._waiting:
            log.warning("audit entries not written", count=len(self._waiting))

    async def _write(self) -> None:
        from asyncpg import DataError

        assert self._database is not None, "audit entries are only buffered when there is a database"
        while self._waiting:
            entry = self._waiting[0]
            try:
                await self._database.run(partial(self._insert, entry), timeout_s=_TIMEOUT_S)
            except DataError as error:  # the database encoding lacks a character, so a plain retry cannot succeed
                if entry.details == (plain := _plain(entry.details)):
                    log.error("audit entry cannot be written", why=str(error))
                    self._waiting.popleft()
                    self.lost += 1
                else:
                    self._waiting[0] = msgspec.structs.replace(entry, operator=_plain(entry.operator), details=plain)
                continue
            except Exception as error:  # noqa: BLE001 - an entry that cannot be written now is written later
                log.debug("could not write audit entry; retrying", why=str(error), waiting=len(self._waiting))
                await asyncio.sleep(_RETRY_S)
                continue
            if self._waiting and self._waiting[0] is entry:
                self._waiting.popleft()

    async def _insert(self, entry: AuditEntry, connection: Any) -> None:
        details = msgspec.json.encode(entry.details, enc_hook=str).decode()
        await connection.execute(
            _INSERT, entry.at, self._election, self._node_id, entry.operator, entry.action, entry.outcome, details
        )


def _plain(value: Any) -> Any:
    """Return the value with all characters in its strings escaped, except printable ASCII."""
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_plain(each) for each in value]
    if not isinstance(value, str) or (value.isascii() and value.isprintable()):
        return value
    return "".join(c if c.isascii() and c.isprintable() else c.encode("unicode_escape").decode() for c in value)
