"""A candidate's session with etcd, or with a ChainFire cluster that supports leases.

The lock is a key attached to a lease that only its holder renews. The lease is requested only after the key is found
missing, so a waiting candidate costs the store just an occasional read. A lease expires ``ttl`` seconds after the store
has *processed* the last renewal, which is later than it was sent. The holder therefore steps down first, as it does
with PostgreSQL.

The store times leases with its own clock, in whole seconds and with a minimum of two. A crashed leader is replaced
after that time.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import (
    Client,
    ClientError,
    LeaseNotFound,
    OutcomeUnknown,
    RequestRefused,
    Txn,
    get,
    missing,
    put,
)
from plasmacloud.client.types import KeyValue, RangeResult, TxnResult
from plasmacloud.election.candidate import Listener, ObservedLeader
from plasmacloud.election.errors import AccessDenied, ElectionUnavailable, EpochUncertain, NoLeases
from plasmacloud.election.etcd_keys import TIMELINE, epoch_name, lock_name
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.timers import Timers
from plasmacloud.rpc.status import StatusCode

SCHEME = "etcd://"
_NOBODYS_LEASE = 1
_DENIALS = (StatusCode.PERMISSION_DENIED, StatusCode.UNAUTHENTICATED)


class _Seen(NamedTuple):
    """A snapshot of the lock key and the epoch key."""

    lock: KeyValue | None
    epoch: Epoch | None


class EtcdBackend:
    """The endpoints and settings of an election in etcd. An invalid URL raises `ConfigError`."""

    def __init__(self, url: str, *, election: str, node_id: str, timers: Timers) -> None:
        self.endpoints = [text for text in url.removeprefix(SCHEME).rstrip("/").split(",") if text]
        if not self.endpoints:
            raise ConfigError(f"{url!r} names no endpoint", hint="use etcd://host:2379,host:2379")
        self.name = f"store at {','.join(self.endpoints)}"
        self.election = election
        self.node_id = node_id
        self.timers = timers
        self.ttl_s = math.ceil(timers.session_timeout)
        Client(self.endpoints)  # validates the endpoints without connecting


class EtcdSession:
    """A `plasmacloud.election.candidate.Session` on etcd or ChainFire."""

    def __init__(self, place: EtcdBackend, listener: Listener) -> None:
        self._place = place
        self._listener = listener
        self._client = Client(place.endpoints, timeout=place.timers.demote_after)
        self._lease = 0
        self._taken: Epoch | None = None  # the epoch that came with the lock
        self._gone = False
        self._cut = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def connect(self) -> None:
        """Check that the store is reachable and supports leases."""
        async with self._translated():
            await self._check_leases()
            self._report(await self._look())
        self._spawn(self._observe())

    async def ask(self) -> bool:
        """Acquire the lock and raise the epoch in one transaction, if the lock is free."""
        place = self._place
        async with self._translated():
            seen = await self._look()
            self._report(seen)
            if seen.lock is not None:
                return False
            granted = await self._client.lease_grant(place.ttl_s)
            self._lease = granted.id
            if granted.ttl_s <= place.timers.demote_after:
                raise ElectionUnavailable(f"{place.name}: the lease was granted for {granted.ttl_s} s only")
            lock, epoch = lock_name(place.election), epoch_name(place.election)
            done = await self._client.txn(
                Txn()
                .when(missing(lock))
                .then(put(lock, place.node_id, lease=self._lease), put(epoch, place.node_id), get(epoch))
            )
            if not done.succeeded:
                lease, self._lease = self._lease, 0
                await self._client.lease_revoke(lease)
                return False
            (newest,) = _found(done, 2)
            self._taken = Epoch(TIMELINE, newest.version)
            return True

    async def keepalive(self) -> None:
        """Renew the lease or, if there is none, check that the store is reachable."""
        async with self._translated():
            if self._lease:
                await self._client.lease_keep_alive(self._lease)
            else:
                self._report(await self._look())

    async def raise_epoch(self) -> Epoch:
        """Return the epoch that `ask` raised when it acquired the lock."""
        assert self._taken is not None, "raise_epoch requires the lock"
        return self._taken

    async def release(self, epoch: Epoch) -> None:
        """Revoke the lease, which deletes the lock key."""
        async with self._translated():
            lease, self._lease = self._lease, 0
            await self._client.lease_revoke(lease)

    def cut(self) -> None:
        """Close the client and let the lease expire."""
        if not self._gone:
            self._gone = True
            self._cut.set()
            self._spawn(self._client.close())

    async def _check_leases(self) -> None:
        """Raise `NoLeases` if the store does not support leases."""
        try:
            await self._client.lease_time_to_live(_NOBODYS_LEASE)
        except LeaseNotFound:
            return
        except RequestRefused as refusal:
            if refusal.code is not StatusCode.UNIMPLEMENTED:
                raise
            raise NoLeases(
                "the store does not support leases, which an election requires",
                hint="use PostgreSQL (postgres://…) or a store with leases; `plasma chainfire members` shows "
                "when ChainFire will enable them",
            ) from refusal

    async def _observe(self) -> None:
        """Poll for the current leader at the keepalive interval. Errors are reported by the other methods."""
        while not self._gone:
            waking = asyncio.get_running_loop().create_task(self._cut.wait())
            await asyncio.wait({waking}, timeout=self._place.timers.keepalive)
            waking.cancel()
            try:
                seen = await self._look()
            except ClientError:
                continue
            self._report(seen)

    async def _look(self) -> _Seen:
        election = self._place.election
        done = await self._client.txn(Txn().then(get(lock_name(election)), get(epoch_name(election))))
        lock, epoch = _found(done, 0), _found(done, 1)
        return _Seen(lock[0] if lock else None, Epoch(TIMELINE, epoch[0].version) if epoch else None)

    def _report(self, seen: _Seen) -> None:
        if not self._gone:
            self._listener.seen(
                ObservedLeader(seen.lock.value.decode(errors="replace") if seen.lock else "", seen.epoch)
            )

    @asynccontextmanager
    async def _translated(self) -> AsyncIterator[None]:
        try:
            yield
        except RequestRefused as refusal:
            kind = AccessDenied if refusal.code in _DENIALS else ElectionUnavailable
            raise kind(f"{self._place.name}: {refusal}", hint=refusal.hint) from refusal
        except OutcomeUnknown as error:
            raise EpochUncertain(f"{self._place.name}: {error}", hint=error.hint) from error
        except ClientError as error:
            raise ElectionUnavailable(f"{self._place.name}: {error}", hint=error.hint) from error

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _found(done: TxnResult, at: int) -> tuple[KeyValue, ...]:
    """Return the keys found by the transaction's operation at index ``at``."""
    answer = done.responses[at]
    assert isinstance(answer, RangeResult), "a get must return a RangeResult"
    return tuple(answer.kvs)
