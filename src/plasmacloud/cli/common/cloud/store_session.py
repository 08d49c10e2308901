"""One connection to the store, and one mirror of the cluster, for all steps of a command."""

import asyncio
import contextlib
import contextvars
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from plasmacloud.vmc.service.vms.live_inventory import share_mirror

if TYPE_CHECKING:
    from plasmacloud.cli.common.settings import Settings
    from plasmacloud.client import Client

T = TypeVar("T")
_LONGEST_PAUSE_S: Final = 5.0


class StoreSession:
    """Runs steps as `Settings.run` does, but loads the cluster's records only once. Each read stays linearizable.

    Nothing serves the connection between two steps, so it is replaced after a pause such as a prompt.
    """

    def __init__(self, settings: "Settings") -> None:
        self._settings = settings
        self._runner = asyncio.Runner()
        self._stack = contextlib.AsyncExitStack()
        self._client: Client | None = None
        self._paused_s = 0.0

    def run(self, work: "Callable[[Client], Awaitable[T]]") -> T:
        if time.monotonic() - self._paused_s > _LONGEST_PAUSE_S:
            self.close()
        make_client = self._settings.client_maker()

        async def main() -> T:
            if self._client is None:
                self._client = await self._stack.enter_async_context(make_client())
                await self._stack.enter_async_context(share_mirror(self._client, needs_watch=True))
            return await work(self._client)

        try:
            return self._runner.run(main(), context=contextvars.copy_context())
        finally:
            self._paused_s = time.monotonic()

    def close(self) -> None:
        """End the connection. A further step opens another."""
        with contextlib.closing(self._runner) as runner:
            self._runner, client, self._client = asyncio.Runner(), self._client, None
            if client is not None:
                runner.run(self._stack.aclose())
