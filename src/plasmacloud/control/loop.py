"""Run a controller under leader election, on a view of the store that includes its own writes.

::

    loop = ElectedLoop(client, election="vmc-controller", identity="h1", prefixes=[PREFIX], reconciler=Controller())
    await loop.run()  # until it is cancelled

Standby instances keep their view up to date, so a new leader can act immediately. Every write is made in a
transaction guarded by the leadership's fence, so the store rejects the in-flight writes of a former leader.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import backoff_s
from plasmacloud.client import Client, ClientError, Leadership, Mirror, OutcomeUnknown, RequestRefused, Txn, TxnResult
from plasmacloud.control.reconciler import Decision, Reconciler, View, Write
from plasmacloud.control.tracked_dict import changed_keys

_STORE_PAUSE_S: Final = 0.2
_TOO_OFTEN: Final = 20
"""A controller that rewrites one key this often, with no outside change, is not converging and gets throttled."""
_PAUSE_S: Final = 0.05  # doubled from round to round
_PAUSE_MAX_S: Final = 5.0

Companion = Callable[[Client, Leadership], Coroutine[Any, Any, None]]

log = get_logger("control")


class ElectedLoop:
    """Runs a controller while this instance is the leader of its election.

    ``election`` is the election's name in the store, and ``identity`` identifies this instance to others. ``prefixes``
    selects the records that the controller sees. A leader that crashes is replaced after ``ttl_s`` seconds.
    ``companion`` runs during each leadership, independently of the controller.
    """

    def __init__(
        self,
        client: Client,
        *,
        election: str,
        identity: str,
        prefixes: Sequence[str],
        reconciler: Reconciler,
        ttl_s: int = 3,
        companion: Companion | None = None,
    ) -> None:
        self._client = client
        self._election = election
        self._identity = identity
        self._prefixes = prefixes
        self._reconciler = reconciler
        self._ttl_s = failure_timeout_s(ttl_s)
        self._companion = companion

    async def run(self) -> None:
        """Campaign, lead, and campaign again, until cancelled."""
        while True:
            try:
                async with self._client.mirror(self._prefixes) as mirror:
                    while True:
                        await self._lead(mirror)
            except ClientError as error:
                log.warning("controller cannot reach the store; retrying", election=self._election, problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)

    async def _lead(self, mirror: Mirror) -> None:
        async with self._client.election(self._election).lead(self._identity, self._ttl_s) as leadership:
            log.info("became leader", election=self._election, identity=self._identity, token=leadership.token)
            companions = [asyncio.create_task(self._companion(self._client, leadership))] if self._companion else []
            try:
                await leadership.during(reconcile(self._client, self._reconciler, mirror, leadership, self._ttl_s))
            finally:
                await cancel_all(*companions)
        log.info("lost leadership", election=self._election, identity=self._identity, token=leadership.token)


async def reconcile(
    client: Client, reconciler: Reconciler, mirror: Mirror, leadership: Leadership, ttl_s: int = 3
) -> None:
    """Run a controller for one leadership term, until cancelled or fenced out."""
    await _Term(client, reconciler, mirror, leadership, timeout_s=failure_timeout_s(ttl_s) / 2).run()


class _Term:
    """The reconcile loop of one leadership term."""

    def __init__(
        self, client: Client, reconciler: Reconciler, mirror: Mirror, leadership: Leadership, *, timeout_s: float
    ) -> None:
        self._client = client
        self._reconciler = reconciler
        self._mirror = mirror
        self._leadership = leadership
        self._timeout_s = timeout_s
        self._written: set[int] = set()  # revisions written since the controller was last idle
        self._changes: Counter[str] = Counter()  # how often those writes changed each key

    async def run(self) -> None:
        """Reconcile until cancelled or fenced out."""
        await self._mirror.reached(self._leadership.won_at)  # catch up with the writes of earlier leaders
        while not self._leadership.lost.is_set():
            view, revision = self._mirror.view, self._mirror.revision
            decision = self._decide(view)
            if not decision.writes:
                self._forget_changes()
                await self._mirror.changed(revision, decision.again_in_s)
                continue
            await self._mirror.reached(await self._make(decision.writes))
            await self._pace(view, self._mirror.view)

    def _decide(self, view: View) -> Decision:
        try:
            return self._reconciler.decide(view, time.monotonic())
        except Exception:  # keep running: the next change may resolve the error
            log.error("controller raised an exception; retrying", again_in_s=_PAUSE_MAX_S, exc_info=True)
            return Decision(again_in_s=_PAUSE_MAX_S)

    async def _make(self, writes: Sequence[Write]) -> int:
        """Attempt each write once. Return the revision from which the view reflects all of them.

        Stops at a write whose outcome is unknown, because the remaining writes may depend on it.
        """
        revision = 0
        for write in writes:
            if self._leadership.lost.is_set():
                break
            try:
                revision = await self._make_one(write) or revision
            except OutcomeUnknown as error:
                log.warning("controller write has an unknown outcome", why=write.why, problem=str(error))
                return await self._settle()
            except RequestRefused as error:
                log.error("the store refused a controller write", why=write.why, problem=str(error))
            except ClientError as error:
                log.warning("controller write was not executed", why=write.why, problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)
                break
        return revision

    async def _make_one(self, write: Write) -> int:
        """Commit a write, nested inside the fence transaction so that its own branches keep their meaning."""
        fenced = Txn().when(self._leadership.fence).then(write.txn)
        done = await self._client.txn(fenced, timeout=self._timeout_s)
        if not done.succeeded:
            self._leadership.resign("the fence does not hold")
            return 0
        (inner,) = done.responses
        assert isinstance(inner, TxnResult)
        if inner.succeeded:
            self._written.add(done.header.revision)
            log.info(write.why, revision=done.header.revision)
        else:
            log.debug("controller write skipped: its preconditions no longer hold", why=write.why)
        return done.header.revision

    async def _settle(self) -> int:
        """After an unknown outcome, change the fence so that a write still in flight can never be applied."""
        while not self._leadership.lost.is_set():
            try:
                return await self._leadership.change_fence()
            except ClientError as error:
                log.debug("controller cannot reach the store; retrying", problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)
        return 0

    async def _pace(self, before: View, after: View) -> None:
        """Back off if the controller keeps rewriting the same key without any outside change."""
        changed = {key for key in changed_keys(before, after) if before.get(key) != after.get(key)}
        if any(key in after and after[key].mod_revision not in self._written for key in changed):
            self._forget_changes()
            return
        self._changes.update(changed or {"(nothing)"})
        (key, times), *_ = self._changes.most_common(1)
        if times == _TOO_OFTEN:
            log.warning("controller keeps rewriting a key; throttling it", writes=times, key=key)
        if times >= _TOO_OFTEN:
            await asyncio.sleep(backoff_s(times - _TOO_OFTEN, _PAUSE_S, _PAUSE_MAX_S))

    def _forget_changes(self) -> None:
        self._written.clear()
        self._changes.clear()
