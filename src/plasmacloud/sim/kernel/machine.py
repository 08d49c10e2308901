"""Simulated machines and their processes."""

import asyncio
import contextlib
import itertools
import random
import uuid
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import ClientError
from plasmacloud.sim.kernel.descriptors import Descriptor
from plasmacloud.sim.kernel.drive import Drive
from plasmacloud.sim.kernel.event_loop import ProcessLoop
from plasmacloud.sim.kernel.sockets import Socket
from plasmacloud.sim.kernel.threads import Thread, current_process, current_thread, is_simulated
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.runtime.disk import PowerLoss
from plasmacloud.sim.runtime.loop import bury
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.kernel import Kernel

T = TypeVar("T")
_FIRST_UPTIME_NS = 1000 * NS_PER_S
_ORDINARY_ERRORS = (PlasmaError, ClientError, OSError, asyncio.CancelledError, SystemExit)


class Machine:
    """A machine with one address, and a system ``drive``. Its monotonic clock begins at each boot."""

    name: str

    def __init__(self, kernel: "Kernel", name: str, address: str) -> None:
        self.kernel, self.name, self.address = kernel, name, address
        self.drive = Drive(kernel.world, kernel.rng)
        self.drives = {"/": self.drive}
        """All drives by mount point."""
        self.processes: list[Process] = []
        self.listeners: dict[object, Socket] = {}
        """The listening sockets, by TCP port or by the inode of a Unix socket."""
        self.ports = itertools.cycle(range(32768, 61000))
        self.is_on = False
        self.boot_id = ""
        self._world, self._booted_ns = kernel.world, 0
        self.drive.install("/tmp/.keep", b"")
        self.power_on()
        self._booted_ns -= _FIRST_UPTIME_NS

    def mount(self, name: str) -> Drive:
        """Add an empty drive at ``/name``."""
        drive = self.drives[f"/{name}"] = Drive(self._world, self.kernel.rng, len(self.drives) + 1)
        self.drive.root.entries[name] = self.drive.root.durable_entries[name] = drive.root
        return drive

    def monotonic(self) -> float:
        return (self._world.now_ns - self._booted_ns) / NS_PER_S

    def spawn(self, name: str, main: Callable[[], Awaitable[object]]) -> "Process":
        """Start a process that runs ``main`` in an event loop, and ends with it."""
        assert self.is_on
        return Process(self, name, main)

    def power_on(self) -> None:
        if not self.is_on:
            self.is_on, self._booted_ns = True, self._world.now_ns - 1
            self.boot_id = str(uuid.UUID(int=self.kernel.rng.getrandbits(128)))
            self.drive.install("/proc/sys/kernel/random/boot_id", self.boot_id.encode())
            self.kernel.network.retransmit()

    def power_off(self, rng: random.Random) -> None:
        """Cut the power. Peers are not told, and ``rng`` chooses which unsynced data survives."""
        if self.is_on:
            self.is_on = False
            for process in self.processes[:]:
                process.kill()
            for drive in self.drives.values():
                drive.lose_power(rng)


class Process:
    """A process. Once it is killed, none of its code runs again until the simulation has ended."""

    machine: Machine
    pid: int

    def __init__(self, machine: Machine, name: str, main: Callable[[], Awaitable[object]]) -> None:
        self.kernel, self.machine, self.name = machine.kernel, machine, name
        self.pid, self.boot_id = next(self.kernel.pids), machine.boot_id
        self.is_alive, self.is_paused = True, False
        self.error: BaseException | None = None
        self.on_exit: list[Callable[[], object]] = []
        self.threads: dict[Thread, None] = {}
        self.runnable: list[Thread] = []
        """The threads that would run if the process were not paused."""
        self.descriptors: dict[int, Descriptor] = {}
        self.globals: list[tuple[object, str, object]] = []
        self.loops: list[ProcessLoop] = []
        self.loop = ProcessLoop(self)
        self._main = self.loop.create_task(self._run(main))
        self._is_stopping = False
        self._tasks: set[asyncio.Task[Any]] = set()
        machine.processes.append(self)
        self.kernel.processes.append(self)
        Thread(self, self.loop.run_forever)

    def __str__(self) -> str:
        return f"{self.machine.name}/{self.name}"

    async def _run(self, main: Callable[[], Awaitable[object]]) -> None:
        try:
            await main()
        except BaseException as error:  # noqa: BLE001 - it is the outcome of the process
            self.error = error
            self.crash(error)
        self.kill()

    def crash(self, error: BaseException) -> None:
        """Fail the run if an unhandled exception shows a bug, and is not an error of the environment."""
        if not self.is_alive:
            return
        if isinstance(error, BaseExceptionGroup):
            for each in error.exceptions:
                self.crash(each)
        elif isinstance(error, _ORDINARY_ERRORS):
            self.kernel.trace.note(str(self), f"unhandled {type(error).__name__}: {error}")
        elif isinstance(error, Violation) or not isinstance(error, Exception):
            self.kernel.fail(error)
        else:
            violation = Violation("no-crash", f"{self} raised {error!r}")
            violation.__cause__ = error
            self.kernel.fail(violation)

    async def call(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run a coroutine function in this process. Raises `ProcessLookupError` if the process ends first."""
        caller, ended, started = asyncio.get_running_loop(), asyncio.Event(), list[asyncio.Future[T]]()

        def end(*_task: object) -> None:
            caller.call_soon_threadsafe(ended.set)

        def start() -> None:
            started.append(asyncio.ensure_future(function()))
            started[0].add_done_callback(end)

        if self.is_alive:
            self.on_exit.append(end)
            self.loop.call_soon_threadsafe(start)
            try:
                await ended.wait()
            finally:
                self.on_exit.remove(end)
                self.loop.call_soon_threadsafe(lambda: started[0].cancel())
        if not (started and started[0].done()):
            raise ProcessLookupError(f"{self} has ended")
        return started[0].result()

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        while self.runnable:
            self.runnable.pop().wake()

    def terminate(self) -> None:
        """Act as a server does on SIGTERM: cancel the main coroutine, and exit without cleanup on a second signal."""
        self.loop.call_soon_threadsafe(self.kill if self._is_stopping else self._main.cancel)
        self._is_stopping = True

    def kill(self) -> None:
        if not self.is_alive:
            return
        self.is_alive = False
        self._tasks = self._all_tasks()  # The garbage collector would run their cleanup code.
        self.machine.processes.remove(self)
        for descriptor in list(self.descriptors.values()):
            descriptor.close()
        for callback in () if self.kernel.has_ended else self.on_exit[:]:
            callback()
        if is_simulated() and current_process() is self:
            current_thread().block()

    def _all_tasks(self) -> set[asyncio.Task[Any]]:
        return {task for loop in self.loops for task in asyncio.all_tasks(loop)}

    def unwind(self) -> None:
        """Free the threads and tasks after the run. Their cleanup code still sees only the simulated machine."""
        for loop in self.loops:
            loop.stop()
            vars(loop)["_ready"].clear()
        for thread in list(self.threads):
            with contextlib.suppress(PowerLoss):
                thread.throw(PowerLoss)
        Thread(self, self._bury_tasks).switch()
        for descriptor in list(self.descriptors.values()):
            descriptor.close()

    def _bury_tasks(self) -> None:
        asyncio.events._set_running_loop(self.loop)
        for task in self._tasks:
            bury(task)
        for task in self._all_tasks() - self._tasks:
            bury(task)
        asyncio.events._set_running_loop(None)

    def close(self) -> None:
        """Drop what the process still refers to. Its transports will not warn that they were never closed."""
        for loop in self.loops:
            for transport in list(vars(loop)["_transports"].values()):
                transport._sock, transport._closing = None, True
            loop.close()
        for held in (self._tasks, self.threads, self.runnable, self.globals, self.on_exit):
            held.clear()
