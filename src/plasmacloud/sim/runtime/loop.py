"""The event loop of a simulated process: the asyncio interface on top of the virtual-time event queue.

The tasks, futures, events, timeouts and executor calls of production code run on it unchanged. One loop iteration (a
*turn*) takes no virtual time and includes the callbacks that `call_soon` adds during it. Work that keeps rescheduling
itself in order to yield is deferred to a later turn, so other events do run in between. Time advances between turns, as
the network, disk and timers dictate. An executor call runs atomically at the end of a random delay.

A process can be *paused*, in which case its events are queued as for a stopped process. It can also be *dead*, in which
case its events are dropped and its coroutines are ended silently. Its clock may run slightly fast or slow.

Everything that reaches a process at one moment is handled in one turn, so batches form as they do in production.
"""

import asyncio
import contextlib
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Protocol

from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.disk import PowerLoss

_BURIAL_ATTEMPTS = 100
_PRUNE_TASKS = 64
_ROUNDS = 6  # rounds of callbacks that schedule further callbacks, per turn
_BETWEEN_NS = 1_000_000  # delay before the callbacks left over from such a turn run


class SimHandle:
    """The handle for a callback scheduled on a `SimLoop`, equivalent to `asyncio.TimerHandle`."""

    __slots__ = ("_args", "_call", "_cancelled", "_when")

    def __init__(self, call: Callable[..., object], args: tuple[Any, ...], when: float) -> None:
        self._call = call
        self._args = args
        self._when = when
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled

    def when(self) -> float:
        """Return the scheduled time on the loop's clock."""
        return self._when

    def run(self) -> None:
        """Run the callback unless it was cancelled."""
        if not self._cancelled:
            self._call(*self._args)


class Net(Protocol):
    """The network interface that a `SimLoop` uses to listen and connect."""

    def listen(self, loop: "SimLoop", factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Any: ...

    async def connect(self, loop: "SimLoop", factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Any: ...


class Executor(Protocol):
    """Runs blocking calls, and decides how long they take and what happens to them if the process dies."""

    def submit(self, call: Callable[[], Any], finished: Callable[[Any, BaseException | None], None]) -> None: ...


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one simulated process. ``rate`` is the speed of its clock relative to virtual time."""

    def __init__(
        self, world: World, *, net: Net, executor: Executor, on_turn: Callable[[], None], rate: float = 1.0
    ) -> None:
        """Create the loop. ``on_turn`` is called after every iteration, while the process is idle."""
        self.world = world
        self.awake = True
        self.dead = False
        self.ready: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self.errors: list[dict[str, Any]] = []
        self._missed: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._net = net
        self._executor = executor
        self._on_turn = on_turn
        self._scale = rate / NS_PER_S
        self._tasks: list[asyncio.Task[Any]] = []
        self._prune_at = _PRUNE_TASKS

    # Turns

    def turn(self) -> None:
        """Run the ready callbacks and those that they schedule, for a limited number of rounds."""
        ready = self.ready
        if self.world.running is not self:
            self.world.running = self
            events._set_running_loop(self)
        try:
            for _ in range(_ROUNDS):
                for _ in range(len(ready)):
                    call, args = ready.popleft()
                    call(*args)
                if not ready:
                    break
            else:
                self.world.at(self.world.now_ns + _BETWEEN_NS, self, _nothing)
        except PowerLoss:  # stop at once; the messages sent in this turn are still checked
            self.awake = False
            ready.clear()
        except Exception as error:  # noqa: BLE001 - as in asyncio, a failing callback does not stop the others
            self.errors.append({"message": "exception in a callback", "exception": error})
            self.world.at(self.world.now_ns, self, _nothing)
        self._on_turn()

    def enter(self, call: Callable[..., object], *args: Any) -> None:
        """Run a call from outside the process as its next turn, or queue it if the process is paused."""
        if self.awake:
            self.ready.append((call, args))
            self.turn()
        else:
            self.miss(call, args)

    def miss(self, call: Callable[..., object], args: tuple[Any, ...]) -> None:
        """Queue an event for a paused process. Events for a dead process are dropped."""
        if not self.dead:
            self._missed.append((call, args))

    def pause(self) -> None:
        """Suspend the process."""
        self.awake = False

    def resume(self) -> None:
        """Resume the process, starting with the events that were queued while it was paused."""
        if not self.dead:
            self.awake = True
            self.ready.extend(self._missed)
            self._missed.clear()
            self.turn()

    def kill(self) -> None:
        """Kill the process: drop its pending events and end its tasks."""
        self.awake, self.dead = False, True
        self.ready.clear()
        self._missed.clear()
        running = events._get_running_loop()
        events._set_running_loop(self)
        try:
            for task in self._tasks:
                bury(task)
        finally:
            events._set_running_loop(running)
        self._tasks.clear()

    # Time

    def time(self) -> float:
        return self.world.now_ns * self._scale

    def call_soon(  # type: ignore[override]  # a lighter handle than asyncio's
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        handle = SimHandle(callback, args, 0.0)
        if not self.dead:
            if context is None:
                self.ready.append((handle.run, ()))
            else:
                self.ready.append((context.run, (handle.run,)))
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # there is one thread

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        if context is not None:
            args = (callback, *args)
            callback = context.run
        handle = SimHandle(callback, args, when)
        if not self.dead:
            self.world.at(round(when / self._scale), self, handle.run)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    # Tasks and futures

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Context | None = None
    ) -> "asyncio.Task[Any]":
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        tasks = self._tasks
        tasks.append(task)
        if len(tasks) >= self._prune_at:
            tasks[:] = [task for task in tasks if not task.done()]
            self._prune_at = 2 * len(tasks) + _PRUNE_TASKS
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> "asyncio.Future[Any]":
        future = self.create_future()

        def finished(result: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)

        if not self.dead:
            self._executor.submit(lambda: func(*args), finished)
        return future

    # Connections

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int, **_options: Any
    ) -> Any:
        return self._net.listen(self, protocol_factory, host, port)

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int, **_options: Any
    ) -> Any:
        return await self._net.connect(self, protocol_factory, host, port)

    # Other methods that asyncio requires

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return events._get_running_loop() is self

    def is_closed(self) -> bool:
        return self.dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.dead:
            self.errors.append(context)


def _nothing() -> None:
    """Do nothing. Scheduling this call triggers a loop iteration."""


def bury(task: "asyncio.Task[Any]") -> None:
    """End the coroutine of a dead process by throwing `PowerLoss` into it. Its cleanup code has no effect.

    ``close()`` cannot be used, because it fails for a coroutine that awaits during cleanup.
    """
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    coroutine = task.get_coro()
    if task.done() or coroutine is None:
        return
    with contextlib.suppress(BaseException):
        for _ in range(_BURIAL_ATTEMPTS):
            coroutine.throw(PowerLoss())
