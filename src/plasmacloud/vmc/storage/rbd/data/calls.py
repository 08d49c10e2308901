"""Uses Ceph's blocking calls from the event loop, so that no handle is closed while a thread still uses it."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractContextManager
from typing import Final, ParamSpec, TypeVar

from plasmacloud.vmc.model.ceph_pools import CephPool
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.workers import in_thread

_TRANSFER_TIMEOUT_S: Final = 100
"""A long transfer outlasts the failure of an OSD, but reports an error before its client gives up."""

P = ParamSpec("P")
T = TypeVar("T")
Item = TypeVar("Item")


async def call_each(function: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Call a function for all items at once. An error or a cancellation takes effect when all calls have ended."""
    calls = [asyncio.create_task(in_thread(function, item)) for item in items]
    finished, cancellation = asyncio.gather(*calls, return_exceptions=True), None
    while not finished.done():
        try:
            await asyncio.shield(finished)
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
    return [each.result() for each in calls]


async def call(function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """Make one call, as `call_each` does."""
    (result,) = await call_each(lambda bound: bound(), [functools.partial(function, *arguments, **keywords)])
    return result


@contextlib.asynccontextmanager
async def entered(manager: AbstractContextManager[T]) -> AsyncIterator[T]:
    """Enter and leave a context manager that blocks."""
    stack = contextlib.ExitStack()
    try:
        yield await call(lambda: stack.enter_context(manager))
    finally:
        await call(stack.close)


@contextlib.asynccontextmanager
async def connected(config: CephPool) -> AsyncIterator[Ceph]:
    """Yield a connection for a transfer. No fence covers it, so it must not write to the images of a disk."""
    async with entered(contextlib.ExitStack()) as stack:
        yield await call(lambda: stack.enter_context(contextlib.closing(Ceph(config, _TRANSFER_TIMEOUT_S))))
