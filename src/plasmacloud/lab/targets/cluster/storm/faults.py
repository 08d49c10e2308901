"""The faults of a cluster storm. None of them destroys the last good copy of anything, so no loss is ever excused.

A fault is a context manager that yields its proof, or raises `NotApplicable`. It need not clean up after an exception,
because the machines are then discarded.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.process import ProcessError
from plasmacloud.guests.scribe import SECTOR_BYTES
from plasmacloud.lab.targets.cluster.storm.inventory import Replicas, read_replicas
from plasmacloud.lab.targets.cluster.storm.model.causes import Harm
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.clocks import wall_clock
from plasmacloud.sandbox.disks.protocol import SyncAction
from plasmacloud.sandbox.network.base import DirectedLink, both, isolate
from plasmacloud.sandbox.network.impairment import Impairment
from plasmacloud.sandbox.process_tree import send

OLD_DIRECTORY: Final = "old-directory"
_FLAP_S: Final = 1.5
_POOL, _STORE = " pool serve", " chainfire serve"


class Fault(NamedTuple):
    """A kind of fault. One that is ``everywhere`` may affect all machines.

    One that ``destroys`` a replica waits until the cluster is whole, and the next operation waits for it to land.
    """

    inject: Callable[[Storm, Step, str], AbstractAsyncContextManager[str]]
    harm: Harm
    durations_s: tuple[float, ...] = (1, 2.5, 6, 14)
    everywhere: bool = False
    destroys: bool = False


@asynccontextmanager
async def _power_cut(storm: Storm, step: Step, machine: str, *, everywhere: bool = False) -> AsyncIterator[str]:
    others = [name for name in storm.deployment.names if everywhere and name != machine]
    yield await storm.deployment.power_off([machine, *others])
    for name in (machine, *others):
        await storm.deployment.power_on(name)
        await asyncio.sleep(step.pick(0, 4) if others else 0)


@asynccontextmanager
async def _freeze_machine(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    try:
        frozen = await storm.deployment.machines.freeze(machine)
        yield f"{len(frozen.states)} processes are stopped"
    except ProcessError:
        raise NotApplicable("a process is blocked in the kernel and does not stop") from None
    finally:
        storm.deployment.machines.thaw(machine)


def _victims(storm: Storm, step: Step, machine: str, commands: Sequence[str]) -> tuple[str, list[int]]:
    running = [(words.strip(), pids) for words in commands if (pids := storm.deployment.processes(machine, words))]
    if not running:
        raise NotApplicable("no such process is running")
    return step.pick(*running, digit=1)


@asynccontextmanager
async def _kill(commands: Sequence[str], storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill a process, and keep the supervisor from starting it again. The fault lasts until the role is back."""
    server, (name, pids) = storm.deployment.servers[machine], _victims(storm, step, machine, commands)
    # QEMU treats SIGTERM as a request to power off, after which a VM rightly stays off.
    number = signal.SIGKILL if name == "guest=" else step.pick(signal.SIGKILL, signal.SIGTERM)
    server.prevent_restarts()
    send(number, pids)
    yield f"{number.name} was sent to {len(pids)} processes of `{name}`"
    server.allow_restarts()

    async def problem() -> str:
        return "".join(server.problems())

    await storm.persisting(problem, 10)


@asynccontextmanager
async def _kill_everywhere(command: str, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill one role on all machines, as a bug that they share would."""
    async with contextlib.AsyncExitStack() as kills:
        names = [name for name in storm.deployment.names if storm.deployment.processes(name, command)]
        proofs = [f"{await kills.enter_async_context(_kill([command], storm, step, it))} on {it}" for it in names]
        yield "; ".join(proofs)
        for name in names:
            storm.deployment.servers[name].allow_restarts()


@asynccontextmanager
async def _kill_supervisor(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    server = storm.deployment.servers[machine]
    server.kill()
    yield f"the supervisor ended with status {server.process.returncode}"
    server.start()


@asynccontextmanager
async def _freeze(commands: Sequence[str], storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    name, pids = _victims(storm, step, machine, commands)
    send(signal.SIGSTOP, pids)
    yield f"SIGSTOP was sent to {len(pids)} processes of `{name}`"
    send(signal.SIGCONT, [pid for pid in storm.deployment.processes(machine, name) if pid in pids])


@asynccontextmanager
async def _break_disk(action: SyncAction, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    supervisor = storm.deployment.power_cuts.supervisor
    if supervisor is None or not (await supervisor.request(machine, SyncAction.LOOK)).running:
        raise NotApplicable("the storage server is down, or its system calls cannot be intercepted")
    directory = storm.deployment.pool(machine).resolve()
    if error := (await supervisor.request(machine, action, directory=str(directory))).error:
        raise NotApplicable(error)
    yield f"writes to the pool directory are intercepted: {action}"
    await supervisor.request(machine, SyncAction.PASS)


@asynccontextmanager
async def _cut(storm: Storm, links: Sequence[DirectedLink]) -> AsyncIterator[str]:
    async with storm.deployment.wiring:
        await storm.deployment.machines.cut(links)
    yield f"these links are cut: {', '.join(map(str, links))}"
    async with storm.deployment.wiring:
        await storm.deployment.machines.mend(links)


def _isolate(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return _cut(storm, isolate(machine, storm.deployment.names))


def _one_way(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return _cut(storm, [it for it in isolate(machine, storm.deployment.names) if step.pick(it.src, it.dst) == machine])


def _partial(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return _cut(storm, both(machine, step.pick(*(name for name in storm.deployment.names if name != machine))))


@asynccontextmanager
async def _flap(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    over = asyncio.Event()

    async def flap() -> None:
        while not over.is_set():
            async with _isolate(storm, step, machine):
                await asyncio.sleep(_FLAP_S)
            await asyncio.sleep(_FLAP_S)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(flap())
        yield f"its links go down and up every {_FLAP_S} s"
        over.set()


@asynccontextmanager
async def _lose_packets(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    links, impairment = isolate(machine, storm.deployment.names), Impairment(loss=step.pick(0.1, 0.3))
    async with storm.deployment.wiring:
        await storm.deployment.machines.impair(links, impairment)
    yield f"its links have {impairment}"
    async with storm.deployment.wiring:
        await storm.deployment.machines.repair(links)


@asynccontextmanager
async def _wrong_clock(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    seconds, originals = step.pick(90, -90, 3600, 300 * 86_400), {}
    async with _freeze_machine(storm, step, machine):
        for pid in storm.deployment.processes(machine, "-m plasmacloud"):
            with contextlib.suppress(OSError, ValueError):
                originals[pid] = wall_clock.shift(pid, seconds)
    if not originals:
        raise NotApplicable(wall_clock.clocks_problem() or "no process could be changed")
    yield f"the clock of {len(originals)} processes is shifted by {seconds:+d} s"

    async def restore() -> str:
        with contextlib.suppress(NotApplicable, OSError):
            async with _freeze_machine(storm, step, machine):
                alive = storm.deployment.processes(machine, "-m plasmacloud")
                for pid in list(originals):
                    if pid not in alive or wall_clock.write(pid, originals[pid]):
                        del originals[pid]
        return f"cannot set the clock of {machine} back" if originals else ""

    if problem := await storm.persisting(restore):
        raise ProcessError(problem)


async def save_directories(storm: Storm) -> None:
    """Copy every pool directory as a file system snapshot would, for `OLD_DIRECTORY`."""
    for machine in storm.deployment.names:
        pool = storm.deployment.pool(machine)
        shutil.rmtree(_saved(pool), ignore_errors=True)
        with contextlib.suppress(NotApplicable):
            async with _freeze([_POOL], storm, Step(1, OLD_DIRECTORY), machine):
                await asyncio.sleep(0.05)  # Let the system calls in progress return.
                await asyncio.to_thread(shutil.copytree, pool, _saved(pool), ignore=shutil.ignore_patterns("*.sock*"))


def _saved(pool: Path) -> Path:
    return pool.with_name("saved-pool")


def _put_back(pool: Path, step: Step, replicas: Replicas | None) -> str:
    if not _saved(pool).exists():
        raise NotApplicable("there is no older copy of the directory")
    shutil.rmtree(pool)
    _saved(pool).rename(pool)
    return "the pool directory was put back to its state at the beginning of the round"


def _damage_file(pool: Path, step: Step, replicas: Replicas | None) -> str:
    if replicas is None or not (file := pool / replicas.file(step.pick(*replicas.sizes, digit=2))).exists():
        raise NotApplicable(f"the machine has no replica of {step.vm}")
    if step.pick(True, False, digit=1):
        os.truncate(file, 2 * SECTOR_BYTES)
        return f"{file.name} was truncated"
    file.unlink()
    return f"{file.name} was removed"


@asynccontextmanager
async def _while_down(
    damage: Callable[[Path, Step, Replicas | None], str], storm: Storm, step: Step, machine: str
) -> AsyncIterator[str]:
    """Damage a pool directory while its storage server is down, or while all are, so that none takes over."""
    deployment = storm.deployment
    down = step.pick(deployment.names, (machine,))

    async def kill() -> str:
        pids = [pid for name in down for pid in deployment.processes(name, _POOL)]
        send(signal.SIGKILL, pids)
        return "a storage server does not exit" if pids else ""

    for name in down:
        deployment.servers[name].prevent_restarts()
    try:
        if problem := await storm.persisting(kill):
            raise NotApplicable(problem)
        replicas = await read_replicas(storm.api)
        if any(each.machines == (machine,) for each in replicas.values()):
            raise NotApplicable("the machine has the only current replica of a disk")
        disk = storm.disks.get(step.vm)
        pool = deployment.pool(machine)
        files = set(pool.glob("*/*"))
        proof = damage(pool, step, replicas.get(disk.uuid) if disk else None)
        # The cluster rightly keeps files that reappear after it has deleted them and their records.
        deployment.known_leftovers |= {
            str(it.relative_to(deployment.directory)) for it in set(pool.glob("*/*")) - files
        }
        yield f"{proof} while the storage servers of {', '.join(down)} were down"
    finally:
        for name in down:
            deployment.servers[name].allow_restarts()


_SERVICES: Final = tuple(f" {name} serve" for name in ("vm", "iam", "s3", "flaredb", "backup", "cluster"))
_PROCESSES: Final = {
    # name: the command lines, the harm of a kill, and the harm of a freeze
    "store": ((_STORE,), Harm.SILENCES_STORAGE, Harm.SILENCES),
    "pool": ((_POOL,), Harm.SILENCES_STORAGE, Harm.SILENCES_STORAGE),
    "keeper": ((" host run",), Harm.KILLS_GUESTS, Harm.SILENCES_HOST),
    "agent": ((" host agent", " host agent", " host switch"), Harm.NONE, Harm.NONE),
    "guest": (("guest=",), Harm.KILLS_GUESTS, Harm.SILENCES_HOST),
    "service": (_SERVICES, Harm.NONE, Harm.NONE),
}
_DISK_FAULTS: Final = {"disk-error": SyncAction.ERROR, "disk-full": SyncAction.FULL, "disk-stall": SyncAction.HANG}

FAULTS: Final[dict[str, Fault]] = {
    "power-cut": Fault(_power_cut, Harm.POWER_CUT, (5, 14)),
    "blackout": Fault(partial(_power_cut, everywhere=True), Harm.POWER_CUT, (5,), everywhere=True),
    "freeze-machine": Fault(_freeze_machine, Harm.SILENCES),
    "kill-all-pools": Fault(partial(_kill_everywhere, _POOL), Harm.SILENCES_STORAGE, (1, 4), everywhere=True),
    "kill-all-stores": Fault(partial(_kill_everywhere, _STORE), Harm.SILENCES, (1, 10), everywhere=True),
    "kill-supervisor": Fault(_kill_supervisor, Harm.NONE, (2, 6)),
    **{f"kill-{name}": Fault(partial(_kill, words), harm, (1, 4, 10)) for name, (words, harm, _) in _PROCESSES.items()},
    **{
        f"freeze-{name}": Fault(partial(_freeze, words), harm, (2.5, 30) if name == "guest" else (2.5, 6, 14))
        for name, (words, _, harm) in _PROCESSES.items()
    },
    **{name: Fault(partial(_break_disk, action), Harm.DAMAGES_STORAGE) for name, action in _DISK_FAULTS.items()},
    "link-down": Fault(_isolate, Harm.SILENCES),
    "link-one-way": Fault(_one_way, Harm.SILENCES),
    "link-partial": Fault(_partial, Harm.SILENCES, everywhere=True),
    "link-flapping": Fault(_flap, Harm.SILENCES, (6, 14)),
    "link-lossy": Fault(_lose_packets, Harm.SILENCES, (6, 14)),
    "wrong-clock": Fault(_wrong_clock, Harm.NONE, (6, 14)),
    OLD_DIRECTORY: Fault(partial(_while_down, _put_back), Harm.DAMAGES_STORAGE, (1,), everywhere=True, destroys=True),
    "damaged-file": Fault(
        partial(_while_down, _damage_file), Harm.DAMAGES_STORAGE, (1,), everywhere=True, destroys=True
    ),
}
