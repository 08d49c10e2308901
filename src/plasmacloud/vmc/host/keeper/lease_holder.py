"""Holds the host's lease in the store, with the key that says that the host is alive.

In a thread with an event loop of its own: whatever a connection does, the keeper's loop comes round in time. The keeper
reads `LeaseHolder.held` each time it has to know.
"""

import asyncio
import contextlib
import threading
import time

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn, delete, mod_revision, put
from plasmacloud.client.leases import Lease, boottime_s
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.keeper.lease_guard import HeldLease
from plasmacloud.vmc.model.records import ALIVE, DEATHS, HostLease, decode_record, encode_record

_AGAIN_AFTER_S = 0.25
_GRACE_S = 2.0

log = get_logger("keeper")


class LeaseHolder:
    """``before``: incarnation of the keeper before this one. Its guests are gone, so its key may be replaced.

    ``inherited``: the lease that the program before this one had. It counts until this one has its own.
    """

    def __init__(
        self,
        host: str,
        incarnation: str,
        before: str,
        store: StoreConfig,
        ttl_s: int,
        inherited: HeldLease | None = None,
    ) -> None:
        self._inherited = inherited
        self._follows = 0
        self._host = host
        self._ours = (incarnation, before)
        self._store = store
        self._ttl_s = ttl_s
        self._lease: Lease | None = None
        self._asked_s = boottime_s()
        self.given_back = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._work: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)
        self.name_taken = False
        """Another keeper that is alive holds a lease under this host's name."""

    def start(self) -> None:
        """Begin to ask for the lease, for as long as it takes."""
        self._thread.start()

    @property
    def held(self) -> HeldLease | None:
        """The lease, as soon as the host's key is in the store; None when there is none. Ask all the time."""
        self._asked_s = boottime_s()
        lease = self._lease
        if lease is None:
            return self._inherited
        return None if lease.lost.is_set() else HeldLease(lease.id, lease.valid_until(), self._follows)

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
        """Until cancelled, whatever happens."""
        while True:
            try:
                await self._hold_leases()
            except Exception:
                log.error("a defect where the lease is held", exc_info=True)
            await asyncio.sleep(_AGAIN_AFTER_S)

    async def _hold_leases(self) -> None:
        """One after the other."""
        said = ""
        async with self._store.connect() as client:
            while True:
                try:
                    async with client.lease(self._ttl_s) as lease:
                        if await self._claim(client, lease):
                            log.info("the host has its lease", host=self._host, lease=f"{lease.id:x}")
                            said = ""
                            self._lease, self._inherited = lease, None
                            await self._until_over(lease)
                            log.warning("the host has lost its lease", host=self._host, lease=f"{lease.id:x}")
                except ClientError as error:
                    if str(error) != said:
                        said = str(error)
                        log.warning("the host gets no lease", host=self._host, problem=said)
                finally:
                    self._lease = None
                await asyncio.sleep(_AGAIN_AFTER_S)

    async def _until_over(self, lease: Lease) -> None:
        """Until it is lost, or has to be given up: a keeper that cannot pause its guests must not keep them."""
        while not lease.lost.is_set():
            if boottime_s() - self._asked_s > self._ttl_s:
                log.error("the keeper's loop stands still, so the host gives its lease up", host=self._host)
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._ttl_s / 4):
                    await lease.lost.wait()

    async def _claim(self, client: Client, lease: Lease) -> bool:
        """Put the host's key under the lease. False: the lease ended before that could be done.

        A key of somebody else is waited for: it may be of a keeper that died and had another data directory.
        """
        key = ALIVE + self._host
        record = HostLease(incarnation=self._ours[0], since_ns=time.time_ns())
        ours = put(key, encode_record(record), lease=lease.id), delete(DEATHS + self._host)
        taken_at_s = boottime_s() + self._ttl_s + _GRACE_S
        while not lease.lost.is_set():
            found = (await client.get(key)).kvs
            if not found or decode_record(found[0].value, HostLease).incarnation in self._ours:
                seen = found[0].mod_revision if found else 0
                claim = Txn().when(mod_revision(key) == seen).then(*ours)
                if (await client.txn(claim)).succeeded:
                    self.name_taken = False
                    before = self._inherited.id if self._inherited is not None else 0
                    self._follows = before if found and found[0].lease == before else 0
                    return True
            elif not self.name_taken and boottime_s() > taken_at_s:
                self.name_taken = True
                log.error("another host of this name is alive", host=self._host)
            await asyncio.sleep(_AGAIN_AFTER_S)
        return False
