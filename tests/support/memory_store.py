"""Clients of the simulator's store in memory, with hooks that make races deterministic."""

import asyncio
import functools
import time

import msgspec

from plasmacloud.client import Unavailable, ops
from plasmacloud.client.mirror import Mirror
from plasmacloud.sim.cloud.store import MemoryStore
from plasmacloud.sim.cloud.store_client import StoreClient
from support.wait import DEADLINE_S


def asynchronous(test):
    """Run an ``async def`` test in an event loop of its own."""
    return functools.wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), DEADLINE_S)))


class MemoryClient(StoreClient):
    """A client for tests in real time, of a new store or of the same store as ``peer``.

    Leases never expire, watches stay silent, and a mirror shows each write at once.
    """

    def __init__(self, peer=None):
        super().__init__(peer.store if peer else MemoryStore())
        self.store.are_watches_stalled = True
        self.mirrors = peer.mirrors if peer else []
        self.rival, self._writes_before_rival = None, 0
        self._caller.call = functools.partial(self._call, self._caller.call)

    def before_write(self, rival, *, after=0):
        """Await ``rival()`` once, just before this client's next write, or ``after`` that many further writes."""
        self.rival, self._writes_before_rival = rival, after

    def copy(self):
        """Return a client of a separate store with the same history, like one that was restored from a backup."""
        other = MemoryClient()
        other.store.put_back(self.store.backup())
        return other

    async def close(self):
        """Stay usable, because the test shares this client with the code that closes it."""

    def lease(self, _ttl_s, **options):
        return super().lease(3600, **options)

    def mirror(self, prefixes):
        return _InstantMirror(self, prefixes)

    async def _write(self, path, data, timeout):
        self._writes_before_rival -= 1
        if self.rival and self._writes_before_rival < 0:
            rival, self.rival = self.rival, None
            await rival()
        return await super()._write(path, data, timeout)

    async def _call(self, call, *request, **options):
        revision = self.store.mvcc.revision
        reply = await call(*request, **options)
        for mirror in self.mirrors if self.store.mvcc.revision > revision else ():
            await mirror.refresh()
        return reply


class _InstantMirror(Mirror):
    async def __aenter__(self):
        await self.refresh()
        self._client.mirrors.append(self)
        return self

    async def __aexit__(self, *_):
        self._client.mirrors.remove(self)

    async def refresh(self):
        await self._read()


class VirtualClient(StoreClient):
    """A client for tests in virtual time, where leases expire, watches can fall behind, and replies can be late.

    The test changes records with `write`, `edit` and `erase`, which stand for other clients.
    """

    def __init__(self, records=None):
        super().__init__(MemoryStore(time.monotonic))
        self.is_reachable, self._stalled_at = True, 0
        self.before_request = lambda _txn: None
        self.reply_delay_s = lambda _txn: 0.0
        for key, record in (records or {}).items():
            self.write(key, record)

    @property
    def store_id(self):
        return self.store.store_id

    @store_id.setter
    def store_id(self, store_id):
        self.store.put_back(self.store.backup()._replace(store_id=store_id))

    def write(self, key, record, lease=0):
        value = record if isinstance(record, bytes) else msgspec.json.encode(record)
        self.store.execute("Put", ops.put(key, value, lease=lease).message().SerializeToString())

    def edit(self, key, **fields):
        self.write(key, self.read(key, dict) | fields)

    def erase(self, key):
        self.store.execute("DeleteRange", ops.delete(key).message().SerializeToString())

    def read(self, key, kind=dict):
        stored = self.store.records(key).get(key)
        return stored and msgspec.json.decode(stored, type=kind)

    def keys(self, prefix):
        return list(self.store.records(prefix))

    def stall_watches(self):
        """From now on, only linearizable reads see changes."""
        self.store.are_watches_stalled, self._stalled_at = True, self.store.mvcc.revision

    def expire_leases(self):
        self.store.expire_leases(all_now=True)

    async def _arrive(self):
        await asyncio.sleep(0)
        if not self.is_reachable:
            raise Unavailable("the store is unreachable")

    async def txn(self, txn, *, timeout=None):
        await self._arrive()
        self.before_request(txn)
        result = await super().txn(msgspec.structs.replace(txn, success=tuple(map(self._stale, txn.success))))
        if delay_s := self.reply_delay_s(txn):
            await asyncio.sleep(delay_s)
        return result

    def _stale(self, op):
        is_stale = isinstance(op, ops.Get) and op.serializable and not op.revision
        return msgspec.structs.replace(op, revision=self._stalled_at) if is_stale else op

    async def _single(self, op):
        result = await self.txn(ops.Txn().then(op))
        return msgspec.structs.replace(result.responses[0], header=result.header)

    async def _range(self, op, timeout):
        return await self._single(op)

    async def put(self, *arguments, timeout=None, **options):
        return await self._single(ops.put(*arguments, **options))

    async def delete(self, key, *, timeout=None, **options):
        return await self._single(ops.delete(key, **options))

    async def _read(self, path, *arguments, **options):
        if "Lease" in path:
            await self._arrive()
        return await super()._read(path, *arguments, **options)

    async def lease_keep_alive(self, lease_id, **options):
        await self._arrive()
        return await super().lease_keep_alive(lease_id, **options)
