"""Records maintenance as a task, but only in the store of a cloud. Imports are late so that commands start fast."""

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from plasmacloud.base.errors import PlasmaError

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.tasks.recorder import TaskRecorder

_CHECK_S: Final = 2.0


@contextlib.asynccontextmanager
async def recording_in_cloud(
    client: "Client", kind: str, subject: str, subject_type: str
) -> AsyncIterator["TaskRecorder"]:
    """Record the block as a task if the store has a cloud's machines. Any other store is left untouched."""
    import asyncio

    from plasmacloud.cluster.records import MACHINES
    from plasmacloud.common.tasks.recorder import recording

    machines = 0
    with contextlib.suppress(PlasmaError, OSError):  # OSError includes the timeout.
        async with asyncio.timeout(_CHECK_S):
            machines = (await client.get(MACHINES, prefix=True, count_only=True, timeout=_CHECK_S)).count
    if machines:
        async with recording(client, kind, subject, subject_type) as task:
            yield task
    else:
        yield unrecorded(kind, subject, subject_type)


def unrecorded(kind: str, subject: str, subject_type: str) -> "TaskRecorder":
    from plasmacloud.common.tasks.recorder import TaskRecorder
    from plasmacloud.common.tasks.records import OpenTask, new_task

    return TaskRecorder(OpenTask(new_task(kind, subject, subject_type)))
