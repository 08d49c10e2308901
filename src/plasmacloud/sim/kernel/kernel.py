"""One run of the simulated operating system."""

import contextlib
import gc
import itertools
import random
import sys
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, TypeVar

from greenlet import getcurrent

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.logging import Facts, Logger
from plasmacloud.sim.kernel import substitutes
from plasmacloud.sim.kernel.machine import Machine, Process
from plasmacloud.sim.kernel.network import Network
from plasmacloud.sim.kernel.threads import Thread, current_process, is_simulated
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.violation import Violation

T = TypeVar("T")
_LONGEST_S = 48 * 3600
_COLLECT_EVERY_S = 10


class Kernel:
    """The machines of one run. With the same seed and the same ``PYTHONHASHSEED``, a run repeats exactly."""

    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        self.world = World()
        self.trace = Trace(self.world)
        self.network = Network(self.world, self.rng)
        self.machines: dict[str, Machine] = {}
        """The machines by address."""
        self.processes: list[Process] = []
        self.on_log: list[Callable[[Process, str, Facts], None]] = []
        """These get the process, the event and the fields of each log line above the debug level."""
        self.serials, self.pids = itertools.count(1), itertools.count(1 << 23)  # No real PID is as high.
        self.scheduler = getcurrent()
        self.has_ended = False
        self._failure: BaseException | None = None
        self._entered: Process | None = None
        self._globals: dict[tuple[object, str], Callable[[], object]] = {}
        self._undo = contextlib.ExitStack()
        self.outside = self.add_machine("outside")
        """The machine of the scenario itself, which never fails."""

    def add_machine(self, name: str) -> Machine:
        address = f"10.0.0.{len(self.machines) + 1}"
        machine = self.machines[address] = Machine(self, name, address)
        return machine

    def rng_for(self, purpose: str) -> random.Random:
        """Return random numbers that depend only on the seed, so that drawing them shifts no schedule."""
        return random.Random(f"{purpose} {self.seed}")

    def patch(self, owner: object, name: str, value: object) -> None:
        """Replace an attribute until the run ends."""
        if isinstance(owner, type) and name not in vars(owner):
            self._undo.callback(delattr, owner, name)
        else:
            self._undo.callback(setattr, owner, name, vars(owner).get(name, getattr(owner, name)))
        setattr(owner, name, value)

    def per_process(self, owner: object, name: str, factory: Callable[[], object]) -> None:
        """Give each process its own instance of a global object."""
        if (owner, name) not in self._globals:
            self.patch(owner, name, factory())
            self._globals[owner, name] = factory

    def hash_in_order(self, kind: type) -> None:
        """Make the order of a set of these objects independent of their addresses."""
        self.patch(kind, "__hash__", lambda it: it.__dict__.setdefault("_serial", next(self.serials)))

    def enter(self, process: Process) -> None:
        """Switch to the global state of a process."""
        if process is not self._entered:
            self._entered = process
            boot_id.cache_clear()
            if (known := len(process.globals)) < len(self._globals):
                process.globals += [(*place, factory()) for place, factory in list(self._globals.items())[known:]]
            for owner, name, value in process.globals:
                setattr(owner, name, value)

    def fail(self, error: BaseException) -> None:
        """End the run, which raises the first such error."""
        if not self.has_ended:
            self._failure = self._failure or error
            self.world.stop()

    def run(self, main: Callable[[], Awaitable[T]]) -> T:
        """Run ``main`` in a process on `outside`, and then end all processes."""
        results: list[T] = []

        async def scenario() -> None:
            try:
                results.append(await main())
            except BaseException as error:  # noqa: BLE001 - `run` raises it
                self.fail(error)
            self.world.stop()

        with self._undo:
            self._isolate()
            try:
                self.outside.spawn("scenario", scenario)
                while not self.world.stopped and self.world.now_s < _LONGEST_S:
                    self.world.run(self.world.now_ns + _COLLECT_EVERY_S * NS_PER_S)
                    gc.collect(1)
            finally:
                self._shut_down()
        if self._failure is not None or not results:
            raise self._failure or Violation("progress", "the scenario never ends")
        return results[0]

    def _isolate(self) -> None:
        substitutes.install(self)
        self.patch(Logger, "_write", staticmethod(self._log))
        self._undo.callback(boot_id.cache_clear)
        self._undo.callback(random.setstate, random.getstate())
        random.seed(self.rng.random())
        self._undo.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(None, self._finalize_generator)
        self._undo.enter_context(warnings.catch_warnings(action="ignore", category=ResourceWarning))
        # Finalizers close files, so garbage is collected only at fixed points of virtual time.
        if gc.isenabled():
            self._undo.callback(gc.enable)
        gc.disable()
        gc.collect(1)
        gc.freeze()
        self._undo.callback(gc.unfreeze)

    def _finalize_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self.has_ended and is_simulated():
            loop = current_process().loop
            loop.call_soon_threadsafe(lambda: loop.create_task(generator.aclose()))

    def _log(self, level: str, event: str, facts: Facts) -> None:
        if level == "debug" or self.has_ended or not is_simulated():
            return
        process, error = current_process(), facts.pop("exc_info", None)
        self.trace.note(str(process), " ".join([event, *(f"{key}={value}" for key, value in facts.items())]))
        if error := sys.exception() if error is True else error:
            process.crash(error)
        for listener in self.on_log:
            listener(process, event, facts)

    def _shut_down(self) -> None:
        self.has_ended = True
        self.patch(self.trace, "note", lambda _who, _what: None)
        self.patch(sys, "unraisablehook", lambda _error: None)
        warnings.simplefilter("ignore")
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.kill()  # Cleanup code may have started it.
            self.enter(process)
            process.unwind()
        for process in self.processes:
            process.close()
        self.world.clear()
        self.network.stalled.clear()
        Thread(self.processes[0], gc.collect).switch()
