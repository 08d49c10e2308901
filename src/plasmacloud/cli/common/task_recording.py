"""Records the maintenance commands of services that can also run on a store of their own."""

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.settings import Settings
from plasmacloud.operations.task_recording import recording_in_cloud, unrecorded

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.tasks.recorder import TaskRecorder


def client_if_configured(settings: Settings) -> "Client | None":
    """Return a client for a command that needs no store, and so must not ask for a store's password."""
    if (settings.own_cluster or settings.endpoints_given) and not settings.user:
        with contextlib.suppress(PlasmaError, OSError):
            return settings.client_maker()()
    return None


@contextlib.asynccontextmanager
async def recording_if_configured(
    settings: Settings, kind: str, subject: str, subject_type: str
) -> AsyncIterator["TaskRecorder"]:
    """Work like `recording_in_cloud` with the `client_if_configured`."""
    if (client := client_if_configured(settings)) is None:
        yield unrecorded(kind, subject, subject_type)
    else:
        async with client, recording_in_cloud(client, kind, subject, subject_type) as task:
            yield task
