"""Creates snapshots and images in the background, since EC2's clients expect an answer at once and then poll.

A job's record says from the start that it was interrupted, and a marker on a lease says that it is still running. So
any API server reports the right state, even if the one that ran the job has died.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import ClientError, put
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import JOB
from plasmacloud.vmc.service.vms import Busy

_ANSWER_S: Final = 5.0
_LEASE_S: Final = 30
_INTERRUPTED: Final = "the API server stopped before it had finished"

log = get_logger("ec2")


class Jobs:
    """The running jobs of one server."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, call: Call, name: str, record: Record, work: Callable[[], Awaitable[object]]) -> None:
        """Store the record and start the work. If it fails within a few seconds, remove the record and raise."""
        stored, answered = asyncio.Event(), asyncio.Event()
        creating = call.replacing({name: replace(record, problem=_INTERRUPTED)})

        async def job() -> None:
            async with call.client.lease(_LEASE_S) as lease:
                if not (
                    await call.client.txn(creating.then(put(call.key(JOB + name), b"{}", lease=lease.id)))
                ).succeeded:
                    raise Busy("another request is creating the same resource")
                stored.set()
                try:
                    await work()
                    problem = ""
                except PlasmaError as error:
                    if not answered.is_set():
                        answered.set()
                        await call.client.delete(call.key(name))
                        raise
                    problem = str(error)
                with contextlib.suppress(ClientError):  # A resource that exists is reported as such anyway.
                    await call.update(name, lambda before: replace(before, problem=problem))

        task = asyncio.create_task(job())
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        task.add_done_callback(lambda _: stored.set())
        await stored.wait()  # Each call to the store has its own deadline.
        await asyncio.wait([task], timeout=_ANSWER_S)
        if task.done() or answered.is_set():
            await asyncio.shield(task)
        answered.set()

    def _finished(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) and not isinstance(error, PlasmaError):
            log.error("a background job failed", problem=repr(error))

    async def cancel(self) -> None:
        """Cancel all jobs, because the server is shutting down."""
        await cancel_all(*self._tasks)
