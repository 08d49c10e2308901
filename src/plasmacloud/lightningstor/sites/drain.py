"""Works through a bucket's outbox, and tracks how far the destination is behind.

A sweep visits the entries that existed when it began. Once it ends, every change from before that time has been sent,
withheld or rejected. The lag is therefore bounded without a time index, even for a key that changes all the time.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.logging import get_logger
from plasmacloud.client import ClientError, KeyValue, Txn, delete, mod_revision, put
from plasmacloud.client.ops import Op
from plasmacloud.common.s3_protocol.client import S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import now_ms, outbox_key, pack, refusal_key
from plasmacloud.lightningstor.sites.destination import is_outage
from plasmacloud.lightningstor.sites.outbox import CONFLICT, Cause, Pending, Refusal, decode_pending, decode_refusal
from plasmacloud.lightningstor.sites.precedence import FENCED
from plasmacloud.lightningstor.sites.sender import ObjectSender, Route, Withheld

_AT_ONCE: Final = 8
_PAGE: Final = 64
_TURN_S: Final = 5.0
_RETRY_S: Final = 3.0
_MESSAGE_CHARACTERS: Final = 300

log = get_logger("s3")


@dataclass
class _Sweep:
    """``behind_ms`` is the time of the oldest change that may be unsent when the sweep ends."""

    next_key: bytes
    behind_ms: int
    retries: bool
    revision: int = 0
    failed_s: float = 0.0


class OutboxDrain:
    """Sends one bucket's outbox. No unsent change is older than ``behind_ms``, which is 0 while that is unknown."""

    def __init__(self, catalog: Catalog, bucket: str, sender: ObjectSender, transfers: asyncio.Semaphore) -> None:
        self._catalog, self._bucket, self._sender, self._transfers = catalog, bucket, sender, transfers
        self.behind_ms = 0
        self._sweep: _Sweep | None = None
        self._retry_at_s = 0.0

    def note_unsent(self, changed_ms: int) -> None:
        """Account for an entry whose change may be older than the entry itself."""
        self.behind_ms = min(self.behind_ms or changed_ms, changed_ms)
        if self._sweep is not None:
            self._sweep.behind_ms = min(self._sweep.behind_ms, changed_ms)

    async def run(self, route: Route) -> None:
        """Send for a few seconds, or until the sweep ends. An outage raises `PlasmaError`."""
        prefix, began_s = outbox_key(self._bucket), time.monotonic()
        sweep = self._sweep = self._sweep or _Sweep(prefix, now_ms(), began_s >= self._retry_at_s)
        while time.monotonic() - began_s < _TURN_S:
            page = await self._catalog.client.get(sweep.next_key, range_end=prefix_end(prefix), limit=_PAGE)
            sweep.revision = sweep.revision or page.header.revision
            await self._send_all(route, sweep, [entry for entry in page if entry.create_revision <= sweep.revision])
            if not page.more:
                self.behind_ms, self._sweep = sweep.behind_ms, None
                if sweep.retries:  # Many rejected keys must leave time for the others.
                    self._retry_at_s = time.monotonic() + _RETRY_S + min(sweep.failed_s, 60.0)
                return
            sweep.next_key = page.kvs[-1].key + b"\0"

    async def _send_all(self, route: Route, sweep: _Sweep, entries: list[KeyValue]) -> None:
        remaining = iter(entries)

        async def work() -> None:
            for entry in remaining:
                await self._send(route, sweep, entry)

        for error in await asyncio.gather(*(work() for _ in entries[:_AT_ONCE]), return_exceptions=True):
            if error is not None:
                raise error

    async def _send(self, route: Route, sweep: _Sweep, entry: KeyValue) -> None:
        key = entry.key.removeprefix(outbox_key(self._bucket)).decode()
        head_key, refused_key = records.head_key(self._bucket, key), refusal_key(self._bucket, key)
        _, stored, revisions = await self._catalog.read(head_key, refused_key, entry.key)
        if entry.key not in stored:
            return
        head = records.decode_version(stored[head_key]) if head_key in stored else None
        pending = decode_pending(stored[entry.key])  # The entry and the head must describe the same change.
        earlier = decode_refusal(stored[refused_key]) if refused_key in stored else None
        since_ms = earlier.since_ms if earlier else min(filter(None, (self.behind_ms, pending.changed_ms, now_ms())))
        if earlier and earlier.retried and earlier.pending == pending and not sweep.retries:
            self.note_unsent(since_ms)
            return
        began_s, ops = time.monotonic(), list[Op]()
        try:
            async with self._transfers:
                withheld = await self._sender.send(route, key, head, pending)
        except PlasmaError as error:
            code = (error.code or "NoResponse") if isinstance(error, S3Failed) else "Unreadable"
            if isinstance(error, ClientError) or code == FENCED:
                raise
            if is_outage(error):  # If the destination answers other requests, this key must not block the rest.
                await self._sender.destination.read_state()
            sweep.failed_s += time.monotonic() - began_s
            self.note_unsent(since_ms)
            refusal = Refusal(code, str(error)[-_MESSAGE_CHARACTERS:], since_ms, pending, retried=True)
            if earlier and (earlier.code, earlier.pending) == (code, pending):
                return
            log.warning("object replication failed; retrying", bucket=self._bucket, key=key, error=str(error))
            ops.append(put(refused_key, pack(refusal)))
        else:
            ops += self._settle(key, pending, earlier, withheld)
        await self._catalog.client.txn(Txn().when(mod_revision(entry.key) == revisions[entry.key]).then(*ops))

    def _settle(self, key: str, pending: Pending, earlier: Refusal | None, withheld: Withheld | None) -> list[Op]:
        """Return the operations that take a key out of the outbox and bring its refusal up to date."""
        ops: list[Op] = [delete(outbox_key(self._bucket, key))]
        if withheld is not None:
            log.warning("object is not replicated", bucket=self._bucket, key=withheld.key, reason=withheld.message)
            change = earlier.pending if earlier and pending.cause is Cause.BACKFILL else pending
            refusal = Refusal(withheld.code, withheld.message, change.changed_ms or now_ms(), change)
            ops.append(put(refusal_key(self._bucket, withheld.key), pack(refusal)))
        is_open_conflict = earlier and earlier.code == CONFLICT and pending.cause is not Cause.CHANGE
        if earlier and not is_open_conflict and (withheld is None or withheld.key != key):
            ops.append(delete(refusal_key(self._bucket, key)))
        return ops
