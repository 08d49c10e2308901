"""Runs a `VirtualLoop` in a simulated thread, on a selector for simulated sockets."""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from plasmacloud.sim.kernel.descriptors import lookup
from plasmacloud.sim.kernel.sockets import Socket
from plasmacloud.sim.kernel.threads import Thread, current_process, current_thread
from plasmacloud.sim.runtime.virtual_loop import Ready, SkippingSelector, VirtualLoop

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Process


class Selector(SkippingSelector, selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self._candidates: dict[Socket, None] = {}
        self._keys: dict[int, selectors.SelectorKey] = vars(self)["_fd_to_key"]
        self._sleeper: Thread | None = None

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

    def skip(self, timeout_s: float | None) -> None:
        self._sleeper = current_thread()
        self._sleeper.block(timeout_s)
        self._sleeper = None

    def poll(self) -> Ready:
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


class ProcessLoop(VirtualLoop):
    """An event loop of a process. An exception that nothing handles fails the run."""

    def __init__(self, process: "Process") -> None:
        self.process = process
        process.loops.append(self)
        super().__init__(Selector(), process.machine.monotonic)
        self.set_debug(False)
        self.set_task_factory(_Task)

    def start_work(self, work: Callable[[], None]) -> None:
        Thread(self.process, work)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if isinstance(error := context.get("exception"), Exception):
            self.process.crash(error)
