"""The loop around a controller: one instance of many decides at a time, on records that include its own writes.

::

    loop = ElectedLoop(client, election="vmc-controller", identity="h1", prefixes=[PREFIX], reconciler=Controller())
    await loop.run()  # until it is cancelled

The others keep their records up to date while they wait, so the next one can decide at once. Every write is made in a
transaction with the leadership's fence: what a former leader still has under way is refused by the store.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Leadership, Mirror, OutcomeUnknown, RequestRefused, Txn, TxnResult
from plasmacloud.control.reconciler import Decision, Reconciler, View, Write

_STORE_PAUSE_S: Final = 0.2
_TOO_OFTEN: Final = 20
"""A controller that changes one key so often, while nobody else changes anything, does not come to rest."""
_PAUSE_S: Final = 0.05  # doubled from round to round
_PAUSE_MAX_S: Final = 5.0

log = get_logger("control")


class ElectedLoop:
    """Runs a controller while it leads its election.

    ``election``: its name in the store. ``identity``: what others see of the leader. ``prefixes``: the records that the
    controller decides on. ``ttl_s``: a leader that dies without a word is succeeded after so many seconds.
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
    ) -> None:
        self._client = client
        self._election = election
        self._identity = identity
        self._prefixes = prefixes
        self._reconciler = reconciler
        self._ttl_s = ttl_s

    async def run(self) -> None:
        """Stand for election, lead, and stand again, until cancelled."""
        while True:
            try:
                async with self._client.mirror(self._prefixes) as mirror:
                    while True:
                        await self._lead(mirror)
            except ClientError as error:
                log.warning("a controller waits for the store", election=self._election, problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)

    async def _lead(self, mirror: Mirror) -> None:
        async with self._client.election(self._election).lead(self._identity, self._ttl_s) as leadership:
            log.info("leads", election=self._election, identity=self._identity, token=leadership.token)
            await leadership.during(reconcile(self._client, self._reconciler, mirror, leadership, self._ttl_s))
        log.info("leads no longer", election=self._election, identity=self._identity, token=leadership.token)


async def reconcile(
    client: Client, reconciler: Reconciler, mirror: Mirror, leadership: Leadership, ttl_s: int = 3
) -> None:
    """Run a controller for one leadership: until cancelled, or until its fence does not hold."""
    await _Term(client, reconciler, mirror, leadership, timeout_s=ttl_s / 2).run()


class _Term:
    """One leadership: decide, write, look, decide again."""

    def __init__(
        self, client: Client, reconciler: Reconciler, mirror: Mirror, leadership: Leadership, *, timeout_s: float
    ) -> None:
        self._client = client
        self._reconciler = reconciler
        self._mirror = mirror
        self._leadership = leadership
        self._timeout_s = timeout_s
        self._written: set[int] = set()  # revisions of the writes since the last rest
        self._changes: Counter[str] = Counter()  # by these writes, for each key

    async def run(self) -> None:
        """Until cancelled, or until the fence does not hold."""
        await self._mirror.reached(self._leadership.won_at)  # all that the leaders before this one have written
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
        except Exception:  # whatever it is, the next change may be what it needs
            log.error("a controller has failed; it is asked again", again_in_s=_PAUSE_MAX_S, exc_info=True)
            return Decision(again_in_s=_PAUSE_MAX_S)

    async def _make(self, writes: Sequence[Write]) -> int:
        """Make each write once. Returns the revision from which on a view shows all that has come of them.

        Stops where it is not known what has come of one: the others were decided on that.
        """
        revision = 0
        for write in writes:
            if self._leadership.lost.is_set():
                break
            try:
                revision = await self._make_one(write) or revision
            except OutcomeUnknown as error:
                log.warning("a write may or may not have been made", why=write.why, problem=str(error))
                return await self._settle()
            except RequestRefused as error:
                log.error("a write was refused", why=write.why, problem=str(error))
            except ClientError as error:
                log.warning("a write was not made", why=write.why, problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)
                break
        return revision

    async def _make_one(self, write: Write) -> int:
        """The controller's transaction, inside one with the fence, so that its own branches keep their meaning."""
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
            log.debug("a write came too late: what it was decided on has changed", why=write.why)
        return done.header.revision

    async def _settle(self) -> int:
        """After an unknown outcome: see to it that what has not been written by now never will be."""
        while not self._leadership.lost.is_set():
            try:
                return await self._leadership.change_fence()
            except ClientError as error:
                log.debug("a controller waits for the store", problem=str(error))
                await asyncio.sleep(_STORE_PAUSE_S)
        return 0

    async def _pace(self, before: View, after: View) -> None:
        """Pause when the controller changes the same again and again although nobody else has changed anything."""
        changed = {key for key in {**before, **after} if before.get(key) != after.get(key)}
        if any(key in after and after[key].mod_revision not in self._written for key in changed):
            self._forget_changes()
            return
        self._changes.update(changed or {"(nothing)"})
        (key, times), *_ = self._changes.most_common(1)
        if times == _TOO_OFTEN:
            log.warning("a controller writes without end; it is slowed down", writes=times, key=key)
        if times >= _TOO_OFTEN:
            await asyncio.sleep(min(_PAUSE_MAX_S, _PAUSE_S * 2.0 ** min(times - _TOO_OFTEN, 10)))

    def _forget_changes(self) -> None:
        self._written.clear()
        self._changes.clear()
