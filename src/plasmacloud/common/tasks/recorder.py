"""Records an operation that this process carries out.

::

    async with recording(client, "clone", "web1") as task:
        task.log("copying the root disk")
        task.result = "created web2"
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_size
from plasmacloud.client import ClientError, Txn, ops
from plasmacloud.common.tasks.records import ALIVE, OPEN, OpenTask, TaskState, new_task, sanitize
from plasmacloud.common.tasks.store import commit, saving

if TYPE_CHECKING:
    from plasmacloud.client import Client

_PUBLISH_EVERY_S: Final = 2.0
_LEASE_S: Final = 30


class TaskRecorder:
    """The log and result of a running task. Its methods never block or fail.

    ``result`` is the message of a task that succeeds. A task that is ``discarded`` leaves no record.
    """

    def __init__(self, entry: OpenTask) -> None:
        self._entry = entry
        self._progress = ""
        self._done_bytes = self._total_bytes = 0
        self._goal: dict[str, Any] | None = None
        self.result = ""
        self.discarded = False
        self._outcome: tuple[TaskState, str] | None = None

    @property
    def entry(self) -> OpenTask:
        """The task's present record."""
        task = replace(self._entry.task, done_bytes=self._done_bytes, total_bytes=self._total_bytes)
        return replace(self._entry, task=replace(task, message=sanitize(self._progress) or task.message))

    def identify(self, uuid: str) -> None:
        """Record the UUID of the task's VM, if it was not known at the start."""
        self._entry = replace(self._entry, task=replace(self._entry.task, uuid=uuid))

    def log(self, text: str) -> None:
        """Add a line to the log."""
        self._entry, self._progress = self._entry.with_line(text, time.time_ns()), ""

    def progress(self, text: str) -> None:
        """Replace the progress message without adding to the log."""
        self._progress = text

    def expect(self, total_bytes: int) -> None:
        """Set the total of the byte counts that follow. It is 0 if it is unknown."""
        self._done_bytes, self._total_bytes = 0, total_bytes

    def count(self, done_bytes: int, verb: str = "copied") -> None:
        """Show how many of the expected bytes are done."""
        self._done_bytes, self._total_bytes = done_bytes, self._total_bytes and max(self._total_bytes, done_bytes)
        total = f" of {format_size(self._total_bytes)}" if self._total_bytes else ""
        self.progress(f"{format_size(done_bytes)}{total} {verb}")

    def continue_with(self, goal: dict[str, Any]) -> None:
        """Leave the task running after its block has succeeded, until the cluster has reached ``goal``."""
        self._goal = goal

    def tee(self, report: Callable[[str], object] | None) -> Callable[[str], None]:
        """Return a function that logs a line and passes it on to ``report``."""

        def log_and_report(text: str) -> None:
            self.log(text)
            if report is not None:
                report(text)

        return log_and_report

    def tee_bytes(self, report: Callable[..., object]) -> Callable[..., None]:
        """Return a function that shows a byte count, and optionally its total, and passes both on to ``report``."""

        def show_and_report(*counts: int) -> None:
            if len(counts) > 1:
                self.expect(counts[1])
            self.count(counts[0])
            report(*counts)

        return show_and_report

    async def counting(self, data: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Pass a stream on, and show how much of it has arrived."""
        received_bytes = 0
        async for part in data:
            received_bytes += len(part)
            self.count(received_bytes, "received")
            yield part

    def warn(self, text: str) -> None:
        """Record that the task does not finish entirely as requested."""
        self.log(text)
        self._outcome = self._outcome or (TaskState.WARNING, text)

    def fail(self, text: str) -> None:
        """Record that the task has failed, although its block raises no error."""
        self.log(text)
        self._outcome = TaskState.FAILED, text

    def cancel(self, text: str) -> None:
        """Record that the task was stopped, although its block raises no error."""
        self.log(text)
        self._outcome = TaskState.CANCELLED, text

    def finish(self, error: BaseException | None) -> OpenTask:
        """Return the task's last record of this process."""
        if self._goal is not None and not (error or self._outcome):
            return replace(self._entry.with_line(self.result, time.time_ns()), goal=self._goal)
        state, message = _outcome_of(error) if error else self._outcome or (TaskState.SUCCEEDED, self.result)
        return self.entry.with_result(state, message, time.time_ns())


def _outcome_of(error: BaseException) -> tuple[TaskState, str]:
    if isinstance(error, BaseExceptionGroup):
        return _outcome_of(error.exceptions[0])
    if isinstance(error, PlasmaError):
        states = {ExitCode.OUTCOME_UNKNOWN: TaskState.INTERRUPTED, ExitCode.INTERRUPTED: TaskState.CANCELLED}
        return states.get(error.exit_code, TaskState.FAILED), str(error)
    if isinstance(error, OSError) and error.strerror:
        return TaskState.FAILED, error.strerror
    if isinstance(error, Exception):  # Its text was not written for users, and may quote any data.
        return TaskState.FAILED, f"unexpected error: {type(error).__name__}"
    return TaskState.CANCELLED, "stopped before it had finished"


@contextlib.asynccontextmanager
async def recording(
    client: "Client", kind: str, subject: str, subject_type: str = "vm", *, delay_s: float = 0.0, uuid: str = ""
) -> AsyncIterator[TaskRecorder]:
    """Record the block as a task, which is listed as running after ``delay_s``. An exception becomes its result.

    The members of a project see the tasks of its VMs and images, so those logs must not name other projects' objects.
    """
    recorder = TaskRecorder(OpenTask(new_task(kind, subject, subject_type, uuid=uuid)))
    publisher = asyncio.create_task(_publish(client, recorder, delay_s))
    published_from_s = time.monotonic() + delay_s
    failure: BaseException | None = None
    try:
        yield recorder
    except BaseException as error:
        failure = error
        raise
    finally:
        last = recorder.finish(failure)
        conclusion: Txn | None = saving(last)
        if recorder.discarded:
            is_listed = time.monotonic() >= published_from_s
            conclusion = Txn().then(ops.delete(OPEN + recorder.entry.task.id)) if is_listed else None
            publisher.cancel()
        # A web server cancels every further await of a request whose client has disconnected.
        await asyncio.shield(_conclude(client, conclusion, publisher, is_open=last.goal is not None))


async def _conclude(
    client: "Client", conclusion: Txn | None, publisher: "asyncio.Task[None]", *, is_open: bool
) -> None:
    """Write the result before the lease ends, so that a finished task never appears to be interrupted."""
    try:
        if conclusion is not None:
            await commit(client, conclusion)
    finally:
        await cancel_all(publisher)
    if is_open and conclusion is not None:  # The publisher may have overwritten the goal.
        await commit(client, conclusion)


async def _publish(client: "Client", recorder: TaskRecorder, delay_s: float) -> None:
    """Keep the task's record current and its lease alive. After an outage of the store, both are restored."""
    await asyncio.sleep(delay_s)
    while True:
        with contextlib.suppress(ClientError):
            async with client.lease(_LEASE_S) as lease:
                alive, published = ops.put(ALIVE + recorder.entry.task.id, b"", lease=lease.id), None
                while not lease.lost.is_set():
                    if (entry := recorder.entry) != published and await commit(client, saving(entry).then(alive)):
                        published = entry
                    await asyncio.sleep(_PUBLISH_EVERY_S)
        await asyncio.sleep(_PUBLISH_EVERY_S)
