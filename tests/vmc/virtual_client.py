"""A store client for tests in virtual time. Its records are in memory, and its mirrors and leases are the real ones.

Unlike in `support.memory_store`, leases expire, watches can fall behind, and replies can be late.
"""

import asyncio
import contextlib
import operator
import time

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Client, Unavailable, ops, types
from plasmacloud.client.keys import encode, key_range
from plasmacloud.client.leases import lease_not_found

STORE_ID = 1
_ABSENT = types.KeyValue(b"", b"", 0, 0, 0, 0)
_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}
_FIELDS = {"create": "create_revision", "mod": "mod_revision"}


def _select(records, key, end):
    if not end:
        return [records[key]] if key in records else []
    return [records[each] for each in sorted(records) if key <= each and (each < end or end == b"\0")]


class VirtualClient(Client):
    """The test changes records with `write`, `edit` and `erase`, which stand for other clients."""

    def __init__(self, records=None):
        super().__init__("store.invalid:1")
        self.store_id, self.is_reachable = STORE_ID, True
        self.before_request = lambda _txn: None
        self.reply_delay_s = lambda _txn: 0.0
        self._history, self._stalled_at = [{}, {}], None  # the records at each revision
        self._leases, self._changed = {}, asyncio.Event()
        self._last_lease = 0
        for key, record in (records or {}).items():
            self.write(key, record)

    def write(self, key, record, lease=0):
        value = record if isinstance(record, bytes) else msgspec.json.encode(record)
        self._execute(ops.Txn().then(ops.put(key, value, lease=lease)))

    def edit(self, key, **fields):
        self.write(key, self.read(key, dict) | fields)

    def erase(self, key):
        self._execute(ops.Txn().then(ops.delete(key)))

    def read(self, key, kind=dict):
        stored = self._history[-1].get(encode(key))
        return stored and msgspec.json.decode(stored.value, type=kind)

    def keys(self, prefix):
        return [kv.key.decode() for kv in _select(self._history[-1], *key_range(prefix, prefix=True))]

    def stall_watches(self):
        """From now on, only linearizable reads see changes."""
        self._stalled_at = self._header.revision

    def expire_leases(self):
        for lease_id in list(self._leases):
            self._expire(lease_id)

    @property
    def _header(self):
        return types.Header(self.store_id, 1, len(self._history) - 1, 1)

    async def _arrive(self):
        await asyncio.sleep(0)
        if not self.is_reachable:
            raise Unavailable("the store is unreachable")

    async def txn(self, txn, *, timeout=None):
        await self._arrive()
        self.before_request(txn)
        result = self._execute(txn)
        if delay_s := self.reply_delay_s(txn):
            await asyncio.sleep(delay_s)
        return result

    async def _range(self, op, timeout):
        return (await self.txn(ops.Txn().then(op))).responses[0]

    async def put(self, *arguments, timeout=None, **options):
        return types.PutResult((await self.txn(ops.Txn().then(ops.put(*arguments, **options)))).header)

    async def delete(self, key, *, timeout=None, **options):
        return (await self.txn(ops.Txn().then(ops.delete(key, **options)))).responses[0]

    def _execute(self, txn):
        records = dict(self._history[-1])
        result = self._apply(txn, records)
        if records != self._history[-1]:
            self._history.append(records)
            self._changed.set()
            self._changed = asyncio.Event()
        return replace(result, header=self._header)

    def _holds(self, compare):
        field = _FIELDS.get(compare.target.value, compare.target.value)
        selected = _select(self._history[-1], compare.key, compare.range_end) or [_ABSENT]
        return all(_RELATIONS[compare.relation.value](getattr(kv, field), compare.operand) for kv in selected)

    def _apply(self, op, records):
        if isinstance(op, ops.Txn):
            holds = all(map(self._holds, op.compares))
            results = tuple(self._apply(each, records) for each in (op.success if holds else op.failure))
            return types.TxnResult(self._header, holds, results)
        if isinstance(op, ops.Put):
            old, revision = records.get(op.key, _ABSENT), len(self._history)
            created = old.create_revision or revision
            records[op.key] = types.KeyValue(op.key, op.value, created, revision, old.version + 1, op.lease)
            return types.PutResult(self._header)
        if isinstance(op, ops.Delete):
            deleted = [records.pop(kv.key) for kv in _select(records, op.key, op.range_end)]
            return types.DeleteResult(self._header, len(deleted))
        revision = op.revision or (op.serializable and self._stalled_at)
        selected = _select(self._history[revision] if revision else records, op.key, op.range_end)
        recent = tuple(kv for kv in selected if kv.mod_revision >= op.min_mod_revision)
        return types.RangeResult(self._header, recent, False, len(selected))

    def watch(self, key, *, range_end, start_revision, progress):
        return contextlib.aclosing(self._batches(start_revision))

    async def _batches(self, revision):
        while True:
            while revision >= (self._stalled_at or self._header.revision):
                await self._changed.wait()
            old, new = self._history[revision : (revision := revision + 1) + 1]
            puts = [types.Event(types.EventKind.PUT, kv) for kv in new.values() if kv.mod_revision == revision]
            deletions = [types.Event(types.EventKind.DELETE, kv) for key, kv in old.items() if key not in new]
            yield types.WatchBatch(revision, (*puts, *deletions))

    async def lease_grant(self, ttl_s, *, timeout=None):
        await self._arrive()
        self._last_lease += 1
        self._renew(self._last_lease, ttl_s)
        return types.LeaseGranted(self._header, self._last_lease, ttl_s)

    async def lease_keep_alive(self, lease_id, **_options):
        ttl_s, expiry = await self._find_lease(lease_id)
        expiry.cancel()
        self._renew(lease_id, ttl_s)
        return types.LeaseAlive(self._header, lease_id, ttl_s)

    async def lease_time_to_live(self, lease_id):
        ttl_s, expiry = await self._find_lease(lease_id)
        return types.LeaseTimeToLive(self._header, lease_id, int(expiry.when() - time.monotonic()), ttl_s)

    async def lease_revoke(self, lease_id, *, timeout=None):
        await self._find_lease(lease_id)
        self._expire(lease_id)

    async def _find_lease(self, lease_id):
        await self._arrive()
        if lease_id not in self._leases:
            raise lease_not_found(lease_id)
        return self._leases[lease_id]

    def _renew(self, lease_id, ttl_s):
        self._leases[lease_id] = ttl_s, asyncio.get_running_loop().call_later(ttl_s, self._expire, lease_id)

    def _expire(self, lease_id):
        self._leases.pop(lease_id)[1].cancel()
        attached = [key for key, kv in self._history[-1].items() if kv.lease == lease_id]
        self._execute(ops.Txn().then(*map(ops.delete, attached)))
