"""Holds the host's lease and liveness key in the store.

It runs in a thread with its own event loop, so that no connection problem can delay the keeper's loop. The keeper polls
`LeaseHolder.held`.
"""

import asyncio
import contextlib
import threading
import time

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError, Txn, delete, mod_revision, put
from plasmacloud.client.leases import RENEWALS_PER_TTL, Lease, boottime_s
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.keeper.generation_watch import GenerationWatch
from plasmacloud.vmc.host.keeper.lease_guard import HeldLease
from plasmacloud.vmc.model.lease_terms import RENEW_EVERY_S, Term, record_term
from plasmacloud.vmc.model.records import ALIVE, DEATHS, GapKind, HostLease, LeaseGap, decode_record, encode_record

_AGAIN_AFTER_S = 0.25
_GRACE_S = 2.0
_LOOK_EVERY_S = 0.5
_OUTAGE_S = 2.0
"""An overload or a leader election can end a lease too, but the next one then follows sooner than this."""

log = get_logger("keeper")


class LeaseHolder:
    """Acquires and renews the host's lease.

    ``before`` is the previous keeper's incarnation; its guests are gone, so its key may be replaced. ``inherited`` is
    the lease from a handover, which counts until this holder has its own. ``last_run`` is from `LastRun.read`.
    """

    def __init__(
        self,
        host: str,
        incarnation: str,
        before: str,
        store: StoreConfig,
        ttl_s: int,
        inherited: HeldLease | None = None,
        last_run: tuple[GapKind, int] | None = None,
    ) -> None:
        self._last_run = last_run
        self._renewed_s = 0.0  # when the lease that was lost last had been renewed
        self._inherited = inherited
        self._follows = self._claim_revision = 0
        self._claim_term = Term()
        self._host = host
        self._ours = (incarnation, before)
        self._store = store
        self.ttl_s = (inherited.ttl_s if inherited is not None else 0) or ttl_s
        """The TTL that the current lease was requested with."""
        self.wanted_ttl_s = self.ttl_s
        """The keeper sets this to change the TTL."""
        self._successor: Lease | None = None  # the lease that the host's key is being moved to
        self._lease: Lease | None = None
        self._asked_s = boottime_s()
        self._loss: tuple[int, float] | None = None  # while the lease is lost: its last revision, and since when
        self._past_outage = 0, 0.0
        self.given_back = False
        self.generations = GenerationWatch()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._work: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)
        self.name_taken = False
        """Whether another live keeper holds a lease under this host's name."""

    def start(self) -> None:
        """Start the thread, which retries until it gets the lease."""
        self._thread.start()

    @property
    def held(self) -> HeldLease | None:
        """The current lease once the host's key is stored, or None. It must be read regularly to keep the lease."""
        self._asked_s = boottime_s()
        successor, lease = self._successor, self._lease
        if lease is None:
            return self._inherited
        both = (lease, successor or lease)  # While the key is being moved, either lease may be the one that holds it.
        if any(each.lost.is_set() for each in both):
            return None
        valid_until_s, ttl_s = min(each.valid_until() for each in both), min(each.ttl_s for each in both)
        return HeldLease(lease.id, valid_until_s, self._follows, ttl_s)

    @property
    def lost(self) -> bool:
        """Whether the host has no lease at all, as opposed to one whose renewal is late."""
        lease = self._lease
        return self._inherited is None if lease is None else lease.lost.is_set()

    @property
    def outage(self) -> tuple[int, float]:
        """The store's revision before the last long loss of the lease, and when that loss ended.

        The revision is 0 if there was none, and the time is 0 while it lasts.
        """
        loss = self._loss
        return (loss[0], 0.0) if loss is not None and boottime_s() >= loss[1] + _OUTAGE_S else self._past_outage

    def give_back(self) -> None:
        """Begin to revoke the lease, so that the host's VMs can be started elsewhere at once. See `gone`."""
        self.given_back = True
        if self._loop is not None and self._work is not None:
            with contextlib.suppress(RuntimeError):  # it has just come to its end
                self._loop.call_soon_threadsafe(self._work.cancel)

    @property
    def gone(self) -> bool:
        """Whether the thread has ended."""
        return not self._thread.is_alive()

    def _run(self) -> None:
        asyncio.run(self._main())

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._work = asyncio.create_task(self._hold())
        if self.given_back:
            self._work.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._work

    async def _hold(self) -> None:
        """Hold the lease until cancelled, retrying after any error."""
        while True:
            try:
                await self._hold_leases()
            except Exception:
                log.error("internal error while holding the host's lease", exc_info=True)
            await asyncio.sleep(_AGAIN_AFTER_S)

    async def _hold_leases(self) -> None:
        """Acquire a lease, and a new one whenever it is lost."""
        said = ""
        async with self._store.connect() as client, contextlib.AsyncExitStack() as watching:
            watching.push_async_callback(cancel_all, asyncio.create_task(self.generations.run(client)))
            watching.push_async_callback(cancel_all, asyncio.create_task(self._record_terms(client)))
            while True:
                try:
                    async with contextlib.AsyncExitStack() as current:
                        self.ttl_s = self.wanted_ttl_s if self._inherited is None else self.ttl_s
                        lease = await current.enter_async_context(_new_lease(client, self.ttl_s))
                        if await self._claim(client, lease):
                            log.info("the host has its lease", host=self._host, lease=f"{lease.id:x}")
                            said = ""
                            revision, ended_s = self.outage
                            self._past_outage = revision, ended_s or boottime_s()
                            self._lease, self._inherited, self._loss = lease, None, None
                            while await self._until_over(lease):
                                lease = await self._change_ttl(client, lease, current)
                            self._loss = max(lease.revision, self._claim_revision), boottime_s()
                            self._renewed_s = lease.valid_until() - lease.ttl_s
                            log.warning("the host has lost its lease", host=self._host, lease=f"{lease.id:x}")
                except ClientError as error:
                    if str(error) != said:
                        said = str(error)
                        log.warning("cannot acquire the host's lease; retrying", host=self._host, problem=said)
                finally:
                    self._lease = self._successor = None
                await asyncio.sleep(_AGAIN_AFTER_S)

    async def _record_terms(self, client: Client) -> None:
        """Record the first renewal of each lease under each leader of the store, if that leader has the host's key."""
        recorded = None
        while True:
            await asyncio.sleep(until_tick_s(_LOOK_EVERY_S))
            lease = self._lease
            if lease is None or not any(term := Term(lease.store_id, lease.raft_term)) or recorded == (lease.id, term):
                continue
            with contextlib.suppress(ClientError):
                if term != self._claim_term and not await self._has_key(client, lease):
                    lease.give_up("the store has the lease, but not the host's key")
                elif not term.number or await record_term(client, self._host, lease.id, term):
                    recorded = lease.id, term

    async def _has_key(self, client: Client, lease: Lease) -> bool:
        """Return whether the host's key is still attached. A restored store can date from just before the claim."""
        found = (await client.get(ALIVE + self._host)).first
        return found is not None and found.lease in {it.id for it in (lease, self._lease, self._successor) if it}

    def _gap(self) -> LeaseGap | None:
        """Return the gap that a new lease ends now. Only a gap that spans a restart needs the wall clock."""
        if self._renewed_s:
            return LeaseGap(GapKind.STORE, int((boottime_s() - self._renewed_s) * 1e9))
        if self._last_run is None:
            return None
        kind, ended_ns = self._last_run
        return LeaseGap(kind, took_ns if (took_ns := time.time_ns() - ended_ns) > 0 else None)

    async def _until_over(self, lease: Lease) -> bool:
        """Return True when the TTL is to change, or False when the lease is lost or the keeper hangs.

        A keeper that cannot pause its guests must not keep them.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_tick_s(_LOOK_EVERY_S)):
                    await lease.lost.wait()
            if lease.lost.is_set():
                return False
            if boottime_s() - self._asked_s > self.ttl_s:
                log.error("the keeper's loop is stalled; giving up the host's lease", host=self._host)
                return False
            if self.wanted_ttl_s != self.ttl_s:
                return True

    async def _change_ttl(self, client: Client, lease: Lease, current: contextlib.AsyncExitStack) -> Lease:
        """Move the host's key to a lease with the wanted TTL, and return the lease that ``current`` then holds."""
        ttl_s, key = self.wanted_ttl_s, ALIVE + self._host
        async with contextlib.AsyncExitStack() as spare:
            try:
                self._successor = successor = await spare.enter_async_context(_new_lease(client, ttl_s))
            except ClientError:
                return lease  # Nothing has changed, and the caller tries again.
            while not (lease.lost.is_set() or successor.lost.is_set()):
                with contextlib.suppress(ClientError):  # The next read shows the outcome.
                    found = (await client.get(key)).first
                    if found is None or found.lease not in (lease.id, successor.id):
                        break
                    if found.lease == lease.id:
                        move = put(key, found.value, lease=successor.id)
                        await client.txn(Txn().when(mod_revision(key) == found.mod_revision).then(move))
                        continue
                    self._follows, self._lease, self._successor, self.ttl_s = lease.id, successor, None, ttl_s
                    log.info("changed the TTL of the host's lease", host=self._host, ttl_s=ttl_s)
                    await current.aclose()
                    await current.enter_async_context(spare.pop_all())
                    return successor
                await asyncio.sleep(_AGAIN_AFTER_S)
            lease.give_up("it was lost while its TTL was being changed")
        return lease

    async def _claim(self, client: Client, lease: Lease) -> bool:
        """Attach the host's key to the lease. Return False if the lease ends first.

        Another keeper's key is waited out, since it may belong to a dead keeper that used another data directory.
        """
        key = ALIVE + self._host
        record = HostLease(incarnation=self._ours[0], since_ns=time.time_ns(), gap=self._gap())
        ours = put(key, encode_record(record), lease=lease.id), delete(DEATHS + self._host)
        taken_at_s = boottime_s() + self.ttl_s + _GRACE_S
        while not lease.lost.is_set():
            found = (await client.get(key)).kvs
            if not found or decode_record(found[0].value, HostLease).incarnation in self._ours:
                seen = found[0].mod_revision if found else 0
                claim = Txn().when(mod_revision(key) == seen).then(*ours)
                if (result := await client.txn(claim)).succeeded:
                    self.name_taken, self._claim_revision = False, result.header.revision
                    self._claim_term = Term(result.header.cluster_id, result.header.raft_term)
                    before = self._inherited.id if self._inherited is not None else 0
                    self._follows = before if found and found[0].lease == before else 0
                    return True
            elif not self.name_taken and boottime_s() > taken_at_s:
                self.name_taken = True
                log.error("another live host has this name", host=self._host)
            await asyncio.sleep(_AGAIN_AFTER_S)
        return False


def _new_lease(client: Client, ttl_s: int) -> Lease:
    return client.lease(ttl_s, renew_every_s=min(ttl_s / RENEWALS_PER_TTL, RENEW_EVERY_S))
