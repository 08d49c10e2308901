"""The base class of write workloads: their clients' tasks, the history, and the counters that rigs wait on."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.verify.history import Op, Outcome


class Write(msgspec.Struct):
    """What is known about a write in flight. The fields are those of `Op`, and the defaults fit a cancelled write."""

    node: str
    outcome: Outcome = Outcome.INFO
    revision: int = 0
    error: str = "cancelled"
    answered: bool = False
    attempts: int = 1

    def succeed(self, revision: int) -> None:
        self.outcome, self.revision, self.error, self.answered = Outcome.OK, revision, "", True

    def fail(self, error: AttemptFailed) -> None:
        self.outcome, self.error, self.answered = error.outcome, str(error), error.answered


class WriteLoad:
    """Concurrent clients, each of which sends its writes inside `writing`."""

    def __init__(self, recorder: Recorder) -> None:
        self.trial = 0
        self.acknowledged = self.refused = self.unknown = 0
        self.newest_invoke_acknowledged_ns = 0
        self.newest_key, self.newest_revision = "", 0  # the acknowledged write with the highest revision
        self.under_way: Counter[int] = Counter()  # operations in flight, by trial
        self._recorder = recorder
        self._changes = ChangeSignal()
        self._tasks: set[asyncio.Task[None]] = set()
        self._crash: BaseException | None = None

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, re-evaluating it after every operation. Return False on timeout."""
        return await self._changes.until(lambda: self._sound() and condition(), timeout=timeout)

    async def begin_trial(self, trial: int) -> None:
        """Attribute new operations to ``trial``, and wait until those of earlier trials have finished."""
        self.trial = trial
        if not await self.wait(lambda: self.under_way.total() == self.under_way[trial], timeout=30.0):
            raise PlasmaError(f"operations from before trial {trial} did not finish within 30 s")

    async def abort(self) -> None:
        """Stop immediately. Operations in flight are recorded with an unknown outcome."""
        await cancel_all(*self._tasks)

    @contextmanager
    def writing(self, client: int, seq: int, node: str, key: str, value: str) -> Iterator[Write]:
        """Record one operation of the current trial, however the block ends. The block notes the result."""
        write, trial, invoke_ns = Write(node), self.trial, time.monotonic_ns()
        self.under_way[trial] += 1
        try:
            yield write
        finally:
            times = {"invoke_ns": invoke_ns, "return_ns": time.monotonic_ns()}
            self.under_way[trial] -= 1
            self._count(Op(trial, client, seq, key=key, value=value, **msgspec.structs.asdict(write) | times))

    def _count(self, op: Op) -> None:
        self._recorder.op(op)
        match op.outcome:
            case Outcome.OK:
                self.acknowledged += 1
                self.newest_invoke_acknowledged_ns = max(self.newest_invoke_acknowledged_ns, op.invoke_ns)
                if op.revision >= self.newest_revision:
                    self.newest_key, self.newest_revision = op.key, op.revision
            case Outcome.FAIL:
                self.refused += 1
            case Outcome.INFO:
                self.unknown += 1
        self._changes.notify()

    def _adopt(self, *tasks: asyncio.Task[None]) -> None:
        for task in tasks:
            self._tasks.add(task)
            task.add_done_callback(self._ended)

    async def _drain(self, timeout_s: float | None) -> None:
        """Let the clients end by themselves, and abort those that are late."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)
        await self.abort()
        self._sound()

    def _sound(self) -> bool:
        """Return True, or re-raise the exception of a client that has crashed."""
        if self._crash is not None:
            raise self._crash
        return True

    def _ended(self, task: asyncio.Task[None]) -> None:
        # A crashed client is a failure of the lab, not of the target, and must not look like an outage.
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._crash = task.exception()
            self._changes.notify()
