"""The real client on ChainFire's real state machine, without a process, a socket or a clock.

Transactions, revisions and leases behave as in a cluster, but leases never expire and watches stay silent. A mirror
shows each write at once. A test can run other code between any two requests, which makes races deterministic.
"""

import asyncio
import contextlib
import functools

from dict_store import new_machine

from plasmacloud.chainfire.state.commands import CommandKind, encode_batch
from plasmacloud.client import Client
from plasmacloud.client.calls import refusal
from plasmacloud.client.mirror import Mirror
from plasmacloud.rpc.proto import rpc_pb2
from support.wait import DEADLINE_S

_COMMANDS = {
    "Put": CommandKind.PUT,
    "DeleteRange": CommandKind.DELETE_RANGE,
    "Txn": CommandKind.TXN,
    "LeaseGrant": CommandKind.LEASE_GRANT,
    "LeaseRevoke": CommandKind.LEASE_REVOKE,
}


def asynchronous(test):
    """Run an ``async def`` test in an event loop of its own."""
    return functools.wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), DEADLINE_S)))


class MemoryClient(Client):
    """A client of a new store, or of the same store as ``peer``."""

    def __init__(self, peer=None):
        super().__init__("127.0.0.1:1")
        self.machine, self.log, self.mirrors = (
            (peer.machine, peer.log, peer.mirrors) if peer else (new_machine(), [], [])
        )
        self.rival, self._writes_before_rival = None, 0
        self._caller.call = self._call

    def before_write(self, rival, *, after=0):
        """Await ``rival()`` once, just before this client's next write, or ``after`` that many further writes."""
        self.rival, self._writes_before_rival = rival, after

    def copy(self):
        """Return a client of a separate store with the same history, like one that was restored from a backup."""
        other = MemoryClient()
        for batch in self.log:
            other.log.append(batch)
            other.machine.apply(len(other.log), 1, batch)
        return other

    def mirror(self, prefixes):
        return _InstantMirror(self, prefixes)

    def watch(self, *_, **__):
        return contextlib.aclosing(_silence())

    async def _write(self, path, data, timeout):
        self._writes_before_rival -= 1
        if self.rival and self._writes_before_rival < 0:
            rival, self.rival = self.rival, None
            await rival()
        return await super()._write(path, data, timeout)

    async def _call(self, path, body, **_):
        method, store, index = path.rpartition("/")[2], self.machine.store, self.machine.applied_index + 1
        match method:
            case "Range":
                return store.range(rpc_pb2.RangeRequest.FromString(body))
            case "MemberList":
                return b""
            case "LeaseKeepAlive":
                return rpc_pb2.LeaseKeepAliveResponse(TTL=3600).SerializeToString()
            case "LeaseGrant":
                body = rpc_pb2.LeaseGrantRequest(ID=index).SerializeToString() + body
        revision, batch = store.revision, encode_batch(1, 1, index, [(_COMMANDS[method], body)])
        self.log.append(batch)
        ((_, applied),) = self.machine.apply(index, 1, batch, local_origin=(1, 1))
        if applied.error:
            raise refusal(applied.error)
        for mirror in self.mirrors if store.revision > revision else ():
            await mirror.refresh()
        return applied.body


async def _silence():
    yield await asyncio.Future()


class _InstantMirror(Mirror):
    async def __aenter__(self):
        await self.refresh()
        self._client.mirrors.append(self)
        return self

    async def __aexit__(self, *_):
        self._client.mirrors.remove(self)

    async def refresh(self):
        await self._read()
