"""Waits for records to change, for operations that follow the work of a pool or a host."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from plasmacloud.client import Client

_LONGEST_WAIT_S: Final = 1.0


@contextlib.asynccontextmanager
async def watching(client: "Client", *prefixes: str) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yield a function that waits until a key has changed since its last call. Raises `ClientError`.

    The function returns after a second at the latest, so that the caller can check its deadline. The caller reads the
    records itself, and thereby notices an unreachable store, which a watch would hide.
    """
    async with client.mirror(prefixes) as mirror:
        seen = mirror.revision

        async def changed() -> None:
            nonlocal seen
            await mirror.changed(seen, _LONGEST_WAIT_S)
            seen = mirror.revision

        yield changed
