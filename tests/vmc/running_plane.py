"""A VM plane on an event loop of its own, so that tests can run commands against it."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from click.testing import Result
from scripted_plane import LEASE_S, ScriptedPlane

from plasmacloud.client import Client
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.tasks.tracker import track_tasks
from support.wait import DEADLINE_S

T = TypeVar("T")
Plasma = Callable[..., Result]
"""Runs a command line against the store."""


class RunningPlane:
    """The plane on an event loop of its own, so that commands can run in the test's thread."""

    def __init__(self, endpoints: list[str], *, alike: bool = False, lease_s: int = LEASE_S) -> None:
        self.endpoints = endpoints
        self._lease_s = lease_s
        self._alike = alike
        self._started: threading.Event = threading.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._main(),))

    async def _main(self) -> None:
        self._stop = asyncio.Event()
        async with (
            Client(self.endpoints, timeout=DEADLINE_S / 4) as client,
            ScriptedPlane(client, alike=self._alike, lease_s=self._lease_s) as self.plane,
        ):
            controllers = [
                asyncio.create_task(run_controller(client, name, companion=track_tasks)) for name in ("h1", "h2")
            ]
            self._started.set()
            await self._stop.wait()
            for controller in controllers:
                controller.cancel()
            await asyncio.gather(*controllers, return_exceptions=True)

    def start(self) -> None:
        self._thread.start()
        assert self._started.wait(DEADLINE_S), "the plane has not started"

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()
        self._loop.close()

    def do(self, work: Callable[[ScriptedPlane], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function on the plane's event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work(self.plane), self._loop).result(DEADLINE_S)
