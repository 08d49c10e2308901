"""One machine of a simulated cluster: its disk, its clock and its successive member processes."""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.environment import Environment
from plasmacloud.sim.runtime.clock import World
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.runtime.loop import SimLoop
from plasmacloud.sim.runtime.network import Network
from plasmacloud.sim.runtime.process import DiskOptions, JobRunner, SimWorkers
from plasmacloud.sim.runtime.store import SimStores
from plasmacloud.sim.runtime.trace import Trace

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember

EPOCH_NS = 1_700_000_000_000_000_000
"""The wall-clock time at the start of a run."""


class ClusterContext(msgspec.Struct, frozen=True):
    """The components and callbacks that all machines of a cluster share."""

    world: World
    network: Network
    trace: Trace
    disk_options: DiskOptions
    transport: Callable[..., Any]  # a `TransportFactory` that also takes rng and clock_ns
    member_class: "type[RunningMember]"
    observe: "Callable[[Node, SimLoop, RunningMember | None], None]"  # called after each loop iteration
    ended: "Callable[[Node, BaseException | None], None]"  # a process exited without being killed
    died: "Callable[[Node], None]"  # a process crashed while opening its data
    starts: "Callable[[Node], None]"  # a process is about to start


class ClientListener:
    """A no-op client listener. The simulated workload calls the replica directly."""

    async def open(self) -> None:
        pass

    def set_serving(self, serving: bool) -> None:
        pass

    async def drain(self) -> None:
        pass

    async def close(self) -> None:
        pass


class MemberProcess:
    """One simulated member process, from its start to its exit."""

    def __init__(self, node: "Node", rate: float) -> None:
        from plasmacloud.chainfire.running_member import MemberSupervisor

        context = node.context
        self.node = node
        self.job_runner = JobRunner(context.world, node.disk, context.disk_options, node.rng)
        self.job_runner.set_factor(node.disk_factor)
        self.loop = SimLoop(  # type: ignore[abstract]  # asyncio's base class has no abstract methods
            context.world, net=context.network, executor=self.job_runner, on_turn=self._on_turn, rate=rate
        )
        self.job_runner.loop = self.loop
        context.network.name_process(self.loop, node.name)
        environment = Environment(
            disk=node.disk,
            stores=SimStores(node.disk),
            workers=SimWorkers(self.job_runner),
            transport=partial(
                context.transport,
                rng=random.Random(node.rng.getrandbits(64)),
                clock_ns=lambda: context.world.now_ns,
            ),
            now_ns=node.wall_ns,
            stopwatch=lambda: context.world.now_s,
            randbits=node.rng.getrandbits,
        )
        self.supervisor = MemberSupervisor(
            node.config, environment, lambda _: ClientListener(), member_class=context.member_class
        )
        self.stop: asyncio.Event | None = None
        self.task: asyncio.Task[None] | None = None
        self._reported = False

    def begin(self) -> None:
        """Start the member supervisor as the first task of the process."""
        self.stop = asyncio.Event()
        self.task = self.loop.create_task(self.supervisor.run(self.stop), name="lives")

    def opened(self) -> "RunningMember | None":
        """Return the member once it has opened its data, and None before that."""
        member = self.supervisor.member
        return member if member is not None and "snapshots" in member.__dict__ else None

    def _on_turn(self) -> None:
        loop, node = self.loop, self.node
        if loop.dead:
            return
        node.context.observe(node, loop, self.opened())
        task = self.task
        if task is not None and task.done() and not self._reported:
            self._reported = True
            world = node.context.world
            world.at(world.now_ns, None, node.process_ended, self, task.exception())


class Node:
    """A simulated machine. ``name`` is its host name, and ``exit`` is the error with which its last process exited."""

    def __init__(self, context: ClusterContext, name: str, config: ServerConfig, rng: random.Random) -> None:
        self.context = context
        self.name = name
        self.config = config
        self.rng = rng
        self.disk = SimDisk(rng)
        self.disk_factor = 1.0
        self.process: MemberProcess | None = None
        self.reachable = True  # the machine has power and answers packets
        self.exit: BaseException | None = None
        self.starts = 0
        self.program = 0  # the highest cluster version that its last process supports
        self.clock_rate = 1.0
        self.wall_offset_ns = 0
        self.damaged = False  # the disk was corrupted, so the member may refuse to start
        self.had_disk_error = False  # a disk operation failed, so the process may exit

    @property
    def member_id(self) -> int:
        return self.config.member.id

    @property
    def running(self) -> bool:
        """Whether the machine has a process, even a paused one."""
        return self.process is not None

    @property
    def paused(self) -> bool:
        """Whether the process exists but is suspended."""
        return self.process is not None and not self.process.loop.awake

    @property
    def member(self) -> "RunningMember | None":
        """The running member, or None if there is none or it has not opened its data yet."""
        return None if self.process is None else self.process.opened()

    def wall_ns(self) -> int:
        """Return the machine's wall-clock time."""
        return EPOCH_NS + self.context.world.now_ns + self.wall_offset_ns

    def start(self, *, false_start: int | None = None) -> None:
        """Start a member process.

        With ``false_start``, the process crashes after that many disk operations unless it has opened its data by then.
        """
        assert self.process is None
        self.context.starts(self)
        self.starts += 1
        self.exit = None
        self.reachable = True
        self.disk.restart(power_lost=False)
        self.disk.false_start = false_start
        self.context.network.machine_answers(self.name)
        process = self.process = MemberProcess(self, self.clock_rate)
        self.context.trace.note(self.name, "starts")
        process.loop.enter(process.begin)

    def end(self, *, power_lost: bool) -> None:
        """Kill the process. With ``power_lost``, the whole machine goes down."""
        process = self.process
        if process is not None:
            process.job_runner.die()
            self.process = None
            process.loop.kill()
            self.context.network.process_ended(self.name, silently=power_lost)
        self.disk.restart(power_lost=power_lost)
        self.reachable = not power_lost

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP."""
        if self.process is not None:
            self.process.loop.pause()

    def resume(self) -> None:
        if self.process is not None:
            self.process.loop.resume()

    def set_disk_factor(self, factor: float) -> None:
        """Make the disk ``factor`` times slower than normal."""
        self.disk_factor = factor
        if self.process is not None:
            self.process.job_runner.set_factor(factor)

    def leave(self) -> None:
        """Ask the process to shut down gracefully."""
        if self.process is not None and self.process.stop is not None:
            self.process.loop.enter(self.process.stop.set)

    def process_ended(self, process: MemberProcess, error: BaseException | None) -> None:
        """Handle a process that exited or crashed during startup."""
        if self.process is not process:
            return
        if self.disk.dead:
            self.context.died(self)
            return
        self.exit = error
        self.end(power_lost=False)
        self.context.trace.note(self.name, f"ended: {_shorten(error)}")
        self.context.ended(self, error)


def _shorten(error: BaseException | None) -> str:
    return "in good order" if error is None else f"{type(error).__name__}: {error}"[:200]
