"""Waiting for conditions, and running coroutines against a store."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

import pytest
from etcd_process import Store

from plasmacloud.client import Client, OutcomeUnknown

T = TypeVar("T")


def on(store: Store, work: Callable[[Client], Awaitable[None]], *, endpoints: list[str] | None = None) -> None:
    """Run this with a client of the store."""

    async def main() -> None:
        async with Client(endpoints or store.endpoints) as client:
            await work(client)

    asyncio.run(main())


async def eventually(condition: Callable[[], Awaitable[bool]], what: str, within_s: float = 20.0) -> None:
    deadline = asyncio.get_running_loop().time() + within_s
    while not await condition():
        if asyncio.get_running_loop().time() > deadline:
            pytest.fail(f"not within {within_s} s: {what}")
        await asyncio.sleep(0.05)


async def surely(call: Callable[[], Awaitable[T]]) -> T:
    """Make a call that may be made twice, until its outcome is known."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await call()
            except OutcomeUnknown:
                continue


def current_member(client: Client) -> str:
    """Return the member that the client uses. It may also be connected to members that had no leader when it asked."""
    return str(client._caller.pool.order(asyncio.get_running_loop().time())[0])
