"""Connects `plasma s3` commands to the store that holds the object metadata."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from plasmacloud.cli.common.settings import Settings
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.tasks.recorder import TaskRecorder

T = TypeVar("T")


def connector(settings: Settings, *, service: bool = False) -> "Callable[[Sequence[str]], Client]":
    """Return a factory of clients for other endpoints, with the same credentials."""
    return lambda endpoints: settings.with_endpoints(",".join(endpoints)).client_maker(service=service)()


def on_metadata(settings: Settings, work: "Callable[[Client], Awaitable[T]]") -> T:
    """Run ``work`` on the main store, or on the separate metadata store that it links to."""
    from plasmacloud.lightningstor.recovery.store_link import metadata_store

    async def follow(main: "Client") -> T:
        async with metadata_store(main, connector(settings)) as client:
            return await work(client)

    return settings.run(follow)


def as_task(settings: Settings, kind: str, subject: str, work: "Callable[[Client, TaskRecorder], Awaitable[T]]") -> T:
    """Run ``work`` like `on_metadata`, and record it in the main store's task history."""
    from plasmacloud.lightningstor.recovery.store_link import metadata_store

    async def follow(main: "Client") -> T:
        async with (
            recording_in_cloud(main, kind, subject, "bucket") as task,
            metadata_store(main, connector(settings)) as client,
        ):
            return await work(client, task)

    return settings.run(follow)
