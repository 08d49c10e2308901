"""A key range that is written in transactions for watchers to observe, and is compacted periodically.

It runs alongside the writers of unique keys (`plasmacloud.lab.engine.workload`) and adds little load. See
`plasmacloud.verify.watches` for what each transaction changes.
"""

import asyncio
import time
from collections import deque

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.verify.events import Compacted
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.watches import WatchedTxn, keys_of

CLIENTS = 8
PERIOD_S = 0.16
"""Interval between the transactions of one client: 50 transactions per second in total."""
KEPT_S = 4.0
"""The history that each compaction keeps, so that a watcher that resumes promptly misses nothing."""
COMPACT_EVERY_S = 0.5
_COMPACT_WITHIN_S = 1.0


class WatchedRange:
    """The writers and the compactor of the watched range."""

    def __init__(self, rig: Rig) -> None:
        self.newest_revision = 0
        """The highest revision of any acknowledged transaction."""
        self.compacted = 0
        """The history before this revision has been compacted."""
        self._rig = rig
        self._past: deque[tuple[float, int]] = deque()  # (time, newest revision at that time)
        self._stopping = False
        self._may_compact = asyncio.Lock()
        self._writers: list[asyncio.Task[None]] = []
        self._compactor: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._writers = [asyncio.create_task(self._write_on(number)) for number in range(CLIENTS)]
        self._compactor = asyncio.create_task(self._compact_on())

    @property
    def quiet(self) -> asyncio.Lock:
        """A lock that suspends compaction. Hold it while reading back at a fixed revision."""
        return self._may_compact

    async def finish(self) -> None:
        """Let the transactions in flight finish and stop writing. Re-raise the exception of a crashed writer."""
        self._stopping = True
        await asyncio.gather(*self._writers)

    async def abort(self) -> None:
        """Stop immediately. Transactions in flight are recorded with an unknown outcome."""
        tasks = [*self._writers, *([self._compactor] if self._compactor else [])]
        await cancel_all(*tasks)

    async def _write_on(self, number: int) -> None:
        """Write transactions sequentially, moving to the next node after a failure."""
        loop = asyncio.get_running_loop()
        apis: dict[str, NodeApi] = {}
        due, at, seq = loop.time() + PERIOD_S * number / CLIENTS, number, 0
        try:
            while not self._stopping:
                await asyncio.sleep(max(0.0, due - loop.time()))
                names = self._rig.cluster.names
                node = names[at % len(names)]
                if node not in apis:
                    apis[node] = self._rig.node_api(node)
                seq += 1
                if not await self._write(apis[node], node, number, seq):
                    at += 1
                due = max(due + PERIOD_S, loop.time())
        finally:
            await asyncio.gather(*(api.close() for api in apis.values()))

    async def _write(self, api: NodeApi, node: str, client: int, seq: int) -> bool:
        trial, invoke_ns = self._rig.trial, time.monotonic_ns()
        outcome, revision, problem, answered = Outcome.INFO, 0, "cancelled", False
        value = f"{client}.{seq}"
        try:
            revision = await api.write_all(
                dict.fromkeys(keys_of(client, seq), value),
                keys_of(client, seq - 1),
                timeout=self._rig.plan.op_timeout_ms / 1000,
            )
            outcome, problem, answered = Outcome.OK, "", True
            self.newest_revision = max(self.newest_revision, revision)
        except AttemptFailed as error:
            outcome, problem, answered = error.outcome, str(error), error.answered
        finally:
            self._rig.recorder.transaction(
                WatchedTxn(
                    trial=trial,
                    client=client,
                    seq=seq,
                    node=node,
                    invoke_ns=invoke_ns,
                    return_ns=time.monotonic_ns(),
                    outcome=outcome,
                    revision=revision,
                    error=problem,
                    answered=answered,
                )
            )
        return outcome is Outcome.OK

    async def _compact_on(self) -> None:
        """Periodically compact the history that is older than `KEPT_S`."""
        while True:
            await asyncio.sleep(COMPACT_EVERY_S)
            now = time.monotonic()
            self._past.append((now, self.newest_revision))
            while len(self._past) > 1 and self._past[1][0] <= now - KEPT_S:
                self._past.popleft()
            at, revision = self._past[0]
            if at <= now - KEPT_S and revision > self.compacted:
                async with self._may_compact:
                    await self._compact(revision)

    async def _compact(self, revision: int) -> None:
        for node in self._rig.cluster.running():
            api = self._rig.node_api(node)
            try:
                await api.compact(revision, timeout=_COMPACT_WITHIN_S)
            except AttemptFailed:
                continue  # If the compaction succeeded anyway, the next one supersedes it.
            finally:
                await api.close()
            self.compacted = revision
            self._rig.record(Compacted, revision=revision)
            return
