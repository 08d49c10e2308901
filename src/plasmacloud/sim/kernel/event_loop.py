"""Runs asyncio's own event loop in a simulated thread, on a selector for simulated sockets."""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from plasmacloud.sim.kernel.descriptors import lookup
from plasmacloud.sim.kernel.sockets import Socket
from plasmacloud.sim.kernel.threads import Thread, current_process, current_thread

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Process

_BUSY_TURNS, _BUSY_S = 32, 0.0002
"""A loop that never waits takes this long for so many iterations. Otherwise it would stop the clock."""


class Selector(selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self._candidates: dict[Socket, None] = {}
        self._keys: dict[int, selectors.SelectorKey] = vars(self)["_fd_to_key"]
        self._sleeper: Thread | None = None
        self._busy_turns = 0

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        connection = lookup(key.fd, Socket)
        connection.on_change = self._changed
        self._changed(connection)
        return key

    def _changed(self, connection: Socket) -> None:
        self._candidates[connection] = None
        self.wake()

    def wake(self) -> None:
        if self._sleeper is not None:
            self._sleeper.wake()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = self._poll() if self._candidates else []
        if ready or timeout == 0:
            self._busy_turns += 1
            if self._busy_turns < _BUSY_TURNS:
                return ready
            timeout = _BUSY_S
        self._busy_turns, self._sleeper = 0, current_thread()
        self._sleeper.block(timeout)
        self._sleeper = None
        return self._poll() if self._candidates else []

    def _poll(self) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for connection in list(self._candidates):
            events = connection.is_readable() * selectors.EVENT_READ | connection.is_writable() * selectors.EVENT_WRITE
            if (key := self._keys.get(connection.number)) and key.events & events:
                ready.append((key, key.events & events))
            else:
                del self._candidates[connection]
        return ready


class _Task(asyncio.Task[Any]):
    """A task whose place in a set does not depend on its address."""

    def __init__(self, loop: Any, coroutine: Any, **options: Any) -> None:
        self._serial: int = next(loop.process.kernel.serials)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self._serial


def run(main: Coroutine[Any, Any, Any]) -> Any:
    """Stand in for `asyncio.run` in a further thread."""
    return ProcessLoop(current_process()).run_until_complete(main)


class ProcessLoop(asyncio.SelectorEventLoop):
    """An event loop of a process. An exception that nothing handles fails the run."""

    def __init__(self, process: "Process") -> None:
        self.process = process
        process.loops.append(self)
        selector = Selector()
        super().__init__(selector)
        self._write_to_self = selector.wake
        self.time = process.machine.monotonic  # type: ignore[method-assign]
        self.set_debug(False)
        self.set_task_factory(_Task)

    def _make_self_pipe(self) -> None:
        """Do without the real socket pair with which other threads would wake the loop."""

    _close_self_pipe = _make_self_pipe

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        future = self.create_future()

        def finish(setter: Callable[[Any], None], outcome: object) -> None:
            if not future.cancelled():
                setter(outcome)

        def work() -> None:
            try:
                self.call_soon_threadsafe(finish, future.set_result, func(*args))
            except Exception as error:  # noqa: BLE001 - the awaiting coroutine raises it
                self.call_soon_threadsafe(finish, future.set_exception, error)

        Thread(self.process, work)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if isinstance(error := context.get("exception"), Exception):
            self.process.crash(error)
