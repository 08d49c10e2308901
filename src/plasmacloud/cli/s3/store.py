"""Connects `plasma s3` commands to the store that holds the object metadata."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from plasmacloud.cli.common.settings import Settings

if TYPE_CHECKING:
    from plasmacloud.client import Client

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
