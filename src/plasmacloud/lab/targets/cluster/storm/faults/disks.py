"""Faults of a machine's drives, and of the files in its pool directory."""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from plasmacloud.base.process_tree import send
from plasmacloud.guests.scribe import SECTOR_BYTES
from plasmacloud.lab.faults.machine_processes import POOL
from plasmacloud.lab.targets.cluster.storm.faults.processes import freeze
from plasmacloud.lab.targets.cluster.storm.inventory import Replicas, read_replicas
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.disks.protocol import SyncAction

OLD_DIRECTORY: Final = "old-directory"
_YOUNGEST_COPY_S: Final = 12.0
"""Servers cannot recognize files as older if those lack only the last ten seconds before a crash."""


@asynccontextmanager
async def break_disk(action: SyncAction, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    supervisor = storm.deployment.cloud.power_cuts.supervisor
    if supervisor is None or not (await supervisor.request(machine, SyncAction.LOOK)).running:
        raise NotApplicable("the storage server is down, or its system calls cannot be intercepted")
    directory = storm.deployment.pool(machine).resolve()
    if error := (await supervisor.request(machine, action, directory=str(directory))).error:
        raise NotApplicable(error)
    yield f"writes to the pool directory are intercepted: {action}"
    await supervisor.request(machine, SyncAction.PASS)


@asynccontextmanager
async def break_system_disk(action: SyncAction, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Break the drive with a machine's store, logs and state files. The pool has a drive of its own."""
    supervisor, pool = storm.deployment.cloud.power_cuts.supervisor, storm.deployment.pool(machine).resolve()
    assert supervisor is not None
    with storm.consoles.following_replicas():
        await supervisor.request(machine, action, directory=str(pool.parent), spared=str(pool))
        yield f"writes to the data directory, except for the pool, are intercepted: {action}"
        await supervisor.request(machine, SyncAction.PASS)
    if storm.deployment.servers[machine].problems():  # A store that could not write would stay down for a minute.
        await storm.plasma("server", "--reload", on=machine)
    storm.deployment.restart_exited_supervisor(machine)


async def save_directories(storm: Storm) -> None:
    """Copy every pool directory as a file system snapshot would, for `OLD_DIRECTORY`."""
    for machine in storm.deployment.names:
        pool = storm.deployment.pool(machine)
        shutil.rmtree(_saved(pool), ignore_errors=True)
        with contextlib.suppress(NotApplicable):
            async with freeze([POOL], storm, Step(1, OLD_DIRECTORY), machine):
                await asyncio.sleep(0.05)  # Let the system calls in progress return.
                await asyncio.to_thread(
                    shutil.copytree, pool, _saved(pool), symlinks=True, ignore=shutil.ignore_patterns("*.sock*")
                )
    await asyncio.sleep(_YOUNGEST_COPY_S)


def _saved(pool: Path) -> Path:
    return pool.with_name("saved-pool")


def put_back(pool: Path, step: Step, replicas: Replicas | None) -> str:
    if not _saved(pool).exists():
        raise NotApplicable("there is no older copy of the directory")
    shutil.rmtree(pool)
    _saved(pool).rename(pool)
    return "the pool directory was put back to its state at the beginning of the round"


def damage_file(pool: Path, step: Step, replicas: Replicas | None) -> str:
    if replicas is None or not (file := pool / replicas.file(step.pick(*replicas.sizes, digit=2))).exists():
        raise NotApplicable(f"the machine has no replica of {step.vm}")
    if step.pick(True, False, digit=1):
        os.truncate(file, 2 * SECTOR_BYTES)
        return f"{file.name} was truncated"
    file.resolve().unlink()
    return f"{file.name} was removed"


@asynccontextmanager
async def while_down(
    damage: Callable[[Path, Step, Replicas | None], str], storm: Storm, step: Step, machine: str
) -> AsyncIterator[str]:
    """Damage a pool directory while its storage server is down, or while all are, so that none takes over."""
    deployment = storm.deployment
    down = step.pick(deployment.names, (machine,))

    async def kill() -> str:
        pids = [pid for name in down for pid in deployment.processes(name, POOL)]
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
