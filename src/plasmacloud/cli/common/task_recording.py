"""Records the maintenance commands of services that can also run on a store of their own."""

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.tasks.recorder import TaskRecorder

_CHECK_S: Final = 2.0


@contextlib.asynccontextmanager
async def recording_in_cloud(
    client: "Client", kind: str, subject: str, subject_type: str
) -> AsyncIterator["TaskRecorder"]:
    """Record the block as a task if the store has a cloud's machines. Any other store is left untouched."""
    from plasmacloud.client import ClientError
    from plasmacloud.cluster.records import MACHINES
    from plasmacloud.common.tasks.recorder import TaskRecorder, recording
    from plasmacloud.common.tasks.records import OpenTask, new_task

    machines = 0
    with contextlib.suppress(ClientError):
        machines = (await client.get(MACHINES, prefix=True, count_only=True, timeout=_CHECK_S)).count
    if machines:
        async with recording(client, kind, subject, subject_type) as task:
            yield task
    else:
        yield TaskRecorder(OpenTask(new_task(kind, subject, subject_type)))
