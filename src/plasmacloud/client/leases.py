"""A lease that is renewed in the background and tracks how long its holder can rely on it.

The store expires a lease ``ttl`` seconds after it *processed* the last renewal. The holder knows only that this was not
before the renewal was *sent*, so it counts from the send time and always gives up before the store does. It uses
``CLOCK_BOOTTIME``, which keeps running while the machine is suspended.

A renewal is sent at every interval. If the previous one is still unanswered, the next goes to another endpoint, so a
frozen member that keeps its connections open costs only one interval. Each response extends the lease from the time its
own renewal was sent.
"""

import asyncio
import time
from collections.abc import Coroutine
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client.calls import Caller
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.errors import ClientError, LeaseNotFound
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from plasmacloud.client.client import Client

RENEWALS_PER_TTL: Final = 6
_EARLY_S: Final = 0.002
"""A timer may fire this much too early."""
_ANSWER_WITHIN: Final = 1 / 3
"""The timeout of one renewal, as a fraction of the TTL. After it, the connection counts as unresponsive."""

T = TypeVar("T")

log = get_logger("client")


def boottime_s() -> float:
    """Return the seconds since boot, including time spent suspended. This is the clock of `Lease.valid_until`."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def lease_not_found(lease_id: int) -> LeaseNotFound:
    """Build the error for responses that report a missing lease through their TTL field."""
    text = f"lease {lease_id:x} has expired or does not exist"
    return LeaseNotFound(text, code=StatusCode.NOT_FOUND, reason=text)


class Lease:
    """A lease that ``async with`` grants on entry, renews every ``renew_every_s`` seconds and revokes on exit.

    The ``lost`` event is set, permanently, when the store reports that the lease has ended or no renewal was answered
    in time. Code that must not act without the lease should compare `valid_until` with `boottime_s` first: a process
    that was paused does not see ``lost`` in time.
    """

    def __init__(
        self, client: "Client", caller: Caller, ttl_s: int, renew_every_s: float | None, timeout_s: float
    ) -> None:
        assert ttl_s > 0
        self.id = 0
        self.ttl_s = ttl_s  # the requested TTL, later replaced by the granted one
        self.store_id = 0  # the cluster ID of the last renewal; a lease can survive in a restored store
        self.revision = 0  # the store's revision at the last renewal
        self.raft_term = 0  # the store's term at the last renewal
        self.lost = asyncio.Event()
        self.lost_because = ""
        self._client = client
        self._caller = caller
        self._renew_every_s = renew_every_s or ttl_s / RENEWALS_PER_TTL
        self._timeout_s = timeout_s
        self._valid_until_s = 0.0
        self._unanswered: dict[Endpoint, float] = {}  # send time of each endpoint's pending renewal
        self._ended = False  # expired in the store, or about to: no need to revoke it
        self._failed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    def valid_until(self) -> float:
        """Return the `boottime_s` time before which the lease cannot expire in the store."""
        return self._valid_until_s

    async def __aenter__(self) -> Self:
        sent_s = boottime_s()
        granted = await self._client.lease_grant(self.ttl_s, timeout=min(self._timeout_s, self.ttl_s))
        self.id, self.ttl_s = granted.id, granted.ttl_s
        self._valid_until_s = sent_s + granted.ttl_s
        self._spawn(self._keep_alive(sent_s))
        self._caller.timeline.listeners.append(self._abandon)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._caller.timeline.listeners.remove(self._abandon)
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        self.lost.set()
        if not self._ended:
            try:
                await self._client.lease_revoke(self.id, timeout=min(self.ttl_s, self._timeout_s))
            except ClientError as problem:
                log.debug("lease revocation failed; it will expire", lease=f"{self.id:x}", problem=str(problem))
        await asyncio.gather(*tasks, return_exceptions=True)

    def give_up(self, why: str) -> None:
        """Stop relying on the lease: set `lost` now. The lease is revoked when its block exits."""
        if not self.lost.is_set():
            log.warning("giving up lease", lease=f"{self.id:x}", why=why)
            self.lost_because = why
            self.lost.set()

    def _abandon(self) -> None:
        """Give up without a revocation, because the store may have granted this ID to another client."""
        self._ended, self._valid_until_s = True, min(self._valid_until_s, boottime_s())
        self.give_up("the store has gone back in time")

    async def during(self, work: Coroutine[Any, Any, T]) -> T | None:
        """Run ``work`` and return its result. If the lease is lost first, cancel it and return None."""
        loop = asyncio.get_running_loop()
        working, losing = loop.create_task(work), loop.create_task(self.lost.wait())
        try:
            await asyncio.wait({working, losing}, return_when=asyncio.FIRST_COMPLETED)
            return working.result() if working.done() else None
        finally:
            working.cancel()
            losing.cancel()
            await asyncio.wait({working, losing})

    async def _keep_alive(self, sent_s: float) -> None:
        """Send renewals until the lease is lost. A machine's renewals leave together, so the store batches them."""
        due_s = min(sent_s + self._renew_every_s, boottime_s() + until_tick_s(self._renew_every_s))
        while not self.lost.is_set():
            now_s = boottime_s()
            if now_s >= self._valid_until_s:
                self._ended = True
                self.give_up("no lease renewal was answered in time")
                return
            if now_s >= due_s - _EARLY_S or self._failed.is_set():
                self._failed.clear()
                due_s = now_s + min(self._renew_every_s + _EARLY_S, until_tick_s(self._renew_every_s))
                self._spawn(self._renew(self._next_endpoint(), now_s))
            wait_s = min(due_s, self._valid_until_s) - boottime_s()
            try:
                async with asyncio.timeout(max(0.0, wait_s)):
                    await self._failed.wait()
                    await asyncio.sleep(self._renew_every_s / 5)
            except TimeoutError:
                pass

    def _next_endpoint(self) -> Endpoint:
        """Return the preferred endpoint without a pending renewal, or else the one whose renewal is oldest."""
        order = self._caller.pool.order(asyncio.get_running_loop().time())
        return min(order, key=lambda endpoint: self._unanswered.get(endpoint, 0.0))

    async def _renew(self, endpoint: Endpoint, sent_s: float) -> None:
        self._unanswered[endpoint] = sent_s
        try:
            alive = await self._client.lease_keep_alive(
                self.id, endpoint=endpoint.url, timeout=self.ttl_s * _ANSWER_WITHIN
            )
        except LeaseNotFound:
            self._ended = True
            self.give_up("the lease expired or was revoked")
        except ClientError as error:
            log.debug("lease renewal failed", lease=f"{self.id:x}", problem=str(error))
            self._failed.set()
        else:
            self.store_id, self.revision = alive.header.cluster_id, alive.header.revision
            self.raft_term = alive.header.raft_term
            if not self.lost.is_set():
                self._valid_until_s = max(self._valid_until_s, sent_s + alive.ttl_s)
        finally:
            if self._unanswered.get(endpoint) == sent_s:
                del self._unanswered[endpoint]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
