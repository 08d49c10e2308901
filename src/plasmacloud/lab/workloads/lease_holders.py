"""Holders of leases: each has one, with some keys, renews it for a while, and then stops without a word.

They speak through the client library: a renewal is asked for until a node answers, as holders do that mean to live. The
time of a call is that of all its attempts together, which keeps both bounds of the judge true.
"""

import asyncio
import time

from plasmacloud.client import Client, ClientError, LeaseNotFound, OutcomeUnknown, Txn, missing, put
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.leases import LOCK, LeaseCall, Step, keys_of

_RENEWALS_PER_TTL = 4
_GRANT_S = 5.0


class LeaseHolders:
    """All holders of one scenario. Those that stop some time also ask for the one lock.

    Use as an async context: leaving it ends them.
    """

    def __init__(self, rig: Rig) -> None:
        self.holding = 0
        """How many leases have keys by now."""
        self._rig = rig
        self._client = Client([str(rig.cluster[name].spec.client) for name in rig.cluster.names])
        self._next = 0
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._told_to_stop = asyncio.Event()

    async def __aenter__(self) -> "LeaseHolders":
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        await self._client.close()

    def start(self, ttl_s: int, for_s: float) -> int:
        """Another holder, which renews for so long after its keys are there; returns its number."""
        number, self._next = self._next, self._next + 1
        self._tasks[number] = asyncio.create_task(self._hold(number, ttl_s, for_s))
        return number

    async def stop_all(self) -> None:
        """Nobody renews any more. Raises what broke a holder."""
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
            if for_s < float("inf"):  # the lock goes from hand to hand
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
        """Get a lease, and put the keys; whether that is done."""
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
        """Renew once; False: the lease is over."""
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
            self._locked = isinstance(error, OutcomeUnknown)  # perhaps; then it does not ask again
            return
        self._locked = done.succeeded
        self._record(Step.LOCK, began_ns, token=done.header.revision if done.succeeded else 0)

    def _record(
        self, step: Step, invoke_ns: int, *, ttl_s: int = 0, token: int = 0, error: BaseException | None = None
    ) -> None:
        self._seq += 1
        # A renewal is repeated like a read, so whatever its last attempt says, one of them may have been executed.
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
