"""The base of every simulated installation: a store, storage servers, and the steps that a plan can take."""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from plasmacloud.base.release_levels import LEVEL
from plasmacloud.client import Client, put
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.sim.cloud.store import MemoryStore
from plasmacloud.sim.cloud.store_client import RequestDelay, Route, StoreClient
from plasmacloud.sim.kernel import Kernel, current_process
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import Record, decode_record

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.oracle import DiskOracle
    from plasmacloud.sim.cloud.storage import StorageServer

_DELAYED_COMMANDS = 0.3

Action = Callable[[Any, random.Random], Awaitable[str | None]]
"""Takes one step in a cloud, with random numbers of its own. It may return a description of what it chose."""


class Cloud(ABC):
    """One installation. Each subclass is a *profile*, which decides what runs and what can happen to it."""

    steps: ClassVar[Mapping[str, tuple[float, Action]]]
    """The weight and the action of each kind of step."""
    essential: ClassVar[tuple[str, ...]] = ()
    """The kinds of step that every plan draws from, because the profile exists for them."""
    step_counts: ClassVar[tuple[int, int]] = (6, 20)
    pauses_s: ClassVar[tuple[float, ...]] = (0.0, 0.01, 0.1, 1.0, 3.0, 8.0)
    """The upper bounds from which the pause before a step is drawn."""

    def __init__(self, kernel: Kernel, prefix: str = "") -> None:
        """``prefix`` begins the names of the machines, to tell several sites apart."""
        self.kernel, self.prefix = kernel, prefix
        self.servers: list[StorageServer] = []
        self.oracles: dict[str, DiskOracle] = {}
        self.store = MemoryStore(lambda: kernel.world.now_s)
        self.store.on_change = self._observe_change
        self.store.execute("Put", put(LEVEL_KEY, str(LEVEL)).message().SerializeToString())
        self.store_machine = kernel.add_machine(f"{prefix}store")
        self.store_delay_s = 0.001
        """The longest time that a message takes to or from the store."""
        self.store_losses: dict[str, float] = {}
        """The share of messages that need a retransmission, for each process or under "" for all."""
        self.has_old_records = False
        """Whether the store has been restored or put back."""
        self._delays = kernel.rng_for(f"{prefix}request delays")
        self.tasks: list[asyncio.Task[object]] = []
        self.link_faults: list[asyncio.Task[object]] = []

    @abstractmethod
    async def start(self) -> None:
        """Start the services and guests."""

    @abstractmethod
    async def finish(self) -> None:
        """End all faults and make the final checks. Raises `Violation`."""

    def _observe_change(self, method: str, body: bytes) -> None:
        self.kernel.trace.received("store", method, body)

    def connect(self, request_delay: RequestDelay | None = None) -> Client:
        """Return a new store client for the calling process."""
        name, machine, kernel = str(current_process()), current_process().machine, self.kernel

        def delay_s() -> float:
            is_lost = (share := self.store_losses.get(name, self.store_losses.get(""))) and kernel.rng.random() < share
            return kernel.rng.uniform(0.1, 1.0) * (0.8 if is_lost else self.store_delay_s)

        route = Route(lambda: not kernel.network.is_cut(machine, self.store_machine), delay_s, request_delay)
        return StoreClient(self.store, route)

    def connect_command(self) -> Client:
        """Return a new store client for an operator's command. Some commands are delayed at their Nth request."""
        return self.connect(RequestDelay(self._delays) if self._delays.random() < _DELAYED_COMMANDS else None)

    def records(self, prefix: str, kind: type[Record]) -> dict[str, Record]:
        """Return the store's records by the rest of their keys, whatever faults are in effect."""
        stored = self.store.records(prefix)
        return {key.removeprefix(prefix): decode_record(value, kind) for key, value in stored.items()}

    def log_records(self) -> None:
        """Add the store's records to the log, to show what a cloud that is stuck waits for."""
        for key, value in self.store.records().items():
            self.kernel.trace.note(self.store_machine.name, f"{key} {value.decode(errors='replace')}")

    def note(self, state: str) -> None:
        """Count that the run has reached a state."""
        self.kernel.trace.count(state)

    def in_background(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Let ``work`` overlap with the following steps. An exception in it fails the run."""

        def check(task: asyncio.Task[object]) -> None:
            self.tasks.remove(task)
            if not task.cancelled() and (error := task.exception()):
                self.kernel.fail(error)

        self.tasks.append(asyncio.create_task(work))
        self.tasks[-1].add_done_callback(check)
        return self.tasks[-1]

    async def eventually(self, rule: str, problem: Callable[[], str], within_s: float) -> None:
        """Wait until ``problem`` returns nothing. Raises a `Violation` of ``rule`` after ``within_s``."""
        deadline_s = self.kernel.world.now_s + within_s
        while text := problem():
            if self.kernel.world.now_s > deadline_s:
                self.log_records()
                raise Violation(rule, f"after {within_s:g} s, {text}")
            await asyncio.sleep(0.25)
