"""Lease holders: each takes a lease, attaches keys, renews it for a while, and then stops without revoking it.

They use the client library, which retries a renewal until a node responds, as a real holder would. The recorded time of
a call spans all its attempts, which keeps both time bounds of the lease checker valid.
"""

import asyncio
import time

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError, LeaseNotFound, OutcomeUnknown, Txn, missing, put
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.leases import LOCK, LeaseCall, Step, keys_of

_RENEWALS_PER_TTL = 4
_GRANT_S = 5.0


class LeaseHolders:
    """All lease holders of one scenario. Those that will stop renewing also compete for a shared lock.

    Use it as an async context manager; the holders are cancelled on exit.
    """

    def __init__(self, rig: Rig) -> None:
        self.holding = 0
        """The number of leases that have had their keys attached so far."""
        self._rig = rig
        self._client = Client([str(rig.cluster[name].spec.client) for name in rig.cluster.names])
        self._next = 0
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._told_to_stop = asyncio.Event()

    async def __aenter__(self) -> "LeaseHolders":
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(*self._tasks.values())
        await self._client.close()

    def start(self, ttl_s: int, for_s: float) -> int:
        """Start a holder that renews for ``for_s`` seconds after attaching its keys, and return its number."""
        number, self._next = self._next, self._next + 1
        self._tasks[number] = asyncio.create_task(self._hold(number, ttl_s, for_s))
        return number

    async def stop_all(self) -> None:
        """Stop all renewals, and re-raise the exception of any holder that crashed."""
        self._told_to_stop.set()
        await asyncio.gather(*self._tasks.values())

    async def _hold(self, number: int, ttl_s: int, for_s: float) -> None:
        holder = _Holder(self._rig, self._client, number)
        if not await holder.begin(ttl_s):
            return
        self.holding += 1
        until = time.monotonic() + for_s
        while not self._told_to_stop.is_set() and time.monotonic() < until:
            try:
                async with asyncio.timeout(min(ttl_s / _RENEWALS_PER_TTL, max(0.0, until - time.monotonic()))):
                    await self._told_to_stop.wait()
            except TimeoutError:
                pass
            else:
                return
            if time.monotonic() < until and not await holder.renew(ttl_s):
                return
            if for_s < float("inf"):  # only expiring holders, so that the lock changes hands
                await holder.try_lock(ttl_s)


class _Holder:
    def __init__(self, rig: Rig, client: Client, number: int) -> None:
        self._rig = rig
        self._client = client
        self._number = number
        self._seq = 0
        self._lease = 0
        self._locked = False

    async def begin(self, ttl_s: int) -> bool:
        """Obtain a lease and attach the keys. Return whether both succeeded."""
        began_ns = time.monotonic_ns()
        try:
            granted = await self._client.lease_grant(ttl_s, timeout=_GRANT_S)
        except ClientError as error:
            self._record(Step.GRANT, began_ns, error=error)
            return False
        self._lease = granted.id
        self._record(Step.GRANT, began_ns, ttl_s=granted.ttl_s)
        began_ns = time.monotonic_ns()
        try:
            puts = (put(key, str(self._number), lease=self._lease) for key in keys_of(self._number))
            await self._client.txn(Txn().then(*puts), timeout=_GRANT_S)
        except ClientError as error:
            self._record(Step.PUT, began_ns, error=error)
            return False
        self._record(Step.PUT, began_ns)
        return True

    async def renew(self, ttl_s: int) -> bool:
        """Renew the lease once. Return False if it has expired."""
        began_ns = time.monotonic_ns()
        try:
            alive = await self._client.lease_keep_alive(self._lease, timeout=ttl_s)
        except (ClientError, asyncio.CancelledError) as error:
            self._record(Step.RENEW, began_ns, error=error)
            if isinstance(error, asyncio.CancelledError):
                raise
            return not isinstance(error, LeaseNotFound)
        self._record(Step.RENEW, began_ns, ttl_s=alive.ttl_s)
        return True

    async def try_lock(self, ttl_s: int) -> None:
        """Take the lock if it is free."""
        if self._locked:
            return
        began_ns = time.monotonic_ns()
        take = Txn().when(missing(LOCK)).then(put(LOCK, str(self._number), lease=self._lease))
        try:
            done = await self._client.txn(take, timeout=ttl_s)
        except ClientError as error:
            self._record(Step.LOCK, began_ns, error=error)
            self._locked = isinstance(error, OutcomeUnknown)  # It may hold the lock, so do not try again.
            return
        self._locked = done.succeeded
        self._record(Step.LOCK, began_ns, token=done.header.revision if done.succeeded else 0)

    def _record(
        self, step: Step, invoke_ns: int, *, ttl_s: int = 0, token: int = 0, error: BaseException | None = None
    ) -> None:
        self._seq += 1
        # A renewal is retried like a read, so an earlier attempt may have succeeded even if the last one failed.
        unknown = isinstance(error, OutcomeUnknown) or step is Step.RENEW
        self._rig.recorder.lease(
            LeaseCall(
                trial=self._rig.trial,
                client=self._number,
                seq=self._seq,
                step=step,
                invoke_ns=invoke_ns,
                return_ns=time.monotonic_ns(),
                outcome=Outcome.OK if error is None else Outcome.INFO if unknown else Outcome.FAIL,
                ttl_s=ttl_s,
                over=isinstance(error, LeaseNotFound),
                token=token,
                error=str(error or ""),
            )
        )
