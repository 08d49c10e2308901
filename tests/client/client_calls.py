"""Helpers for tests that use the asynchronous client."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from plasmacloud.client import Client, DeadlineNotExecuted, OutcomeUnknown
from support.store import Store
from support.wait import DEADLINE_S

T = TypeVar("T")
_CALL_TIMEOUT_S = 20.0  # Calls to a frozen member use all of it.


def run_with_client(
    store: Store, work: Callable[[Client], Awaitable[None]], *, endpoints: list[str] | None = None
) -> None:
    """Run ``work`` with a client of the store."""

    async def main() -> None:
        async with Client(endpoints or store.endpoints, timeout=_CALL_TIMEOUT_S) as client:
            await work(client)

    asyncio.run(main())


async def repeat_until_known(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call until its outcome is known."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await call()
            except (OutcomeUnknown, DeadlineNotExecuted):  # An election may outlast the timeout of one call.
                continue


def current_member(client: Client) -> str:
    """Return the member that the client uses. It may also be connected to members that had no leader when it asked."""
    return str(client._caller.pool.order(asyncio.get_running_loop().time())[0])
