"""Faults of what a host needs to run guests: QEMU, firmware and the bridge."""

import contextlib
import os
import shlex
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from plasmacloud.lab.faults.machine_processes import AGENT, GUEST
from plasmacloud.lab.targets.cluster.storm.deployment import (
    BRIDGE,
    UPLINK_PEER,
)
from plasmacloud.lab.targets.cluster.storm.faults.processes import kill_all
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

_FIRMWARE_DESCRIPTORS: Final = (Path("/etc/qemu/firmware"), Path("/usr/share/qemu/firmware"))


@asynccontextmanager
async def _replaced(storm: Storm, machine: str, files: Sequence[Path], replacement: Path) -> AsyncIterator[None]:
    """Mount another file over these. Only that machine sees it."""
    source, targets = shlex.quote(str(replacement)), [shlex.quote(str(file)) for file in files]
    await storm.deployment.machines.shell(machine, "; ".join(f"mount -n --bind {source} {it}" for it in targets))
    yield
    await storm.deployment.machines.shell(machine, f"umount -n --lazy {' '.join(targets)}")


def qemu_program(storm: Storm) -> Path:
    """Return the executable of a running guest. Raises `NotApplicable`."""
    for machine in filter(storm.deployment.machines.running, storm.deployment.names):
        with contextlib.suppress(OSError):
            for pid in storm.deployment.processes(machine, GUEST):
                if (program := Path(f"/proc/{pid}/exe").readlink()).name.startswith("qemu-system"):
                    return program
    raise NotApplicable("no guest is running")


@asynccontextmanager
async def break_qemu(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    program = qemu_program(storm)
    async with _replaced(storm, machine, [program], Path("/bin/false")):
        yield f"{program} exits with status 1, and {kill_all(storm, machine, GUEST)} guests were killed"


def firmware_descriptors() -> list[Path]:
    """Return the files by which a host finds its UEFI firmware."""
    return [file for directory in _FIRMWARE_DESCRIPTORS for file in directory.glob("*.json")]


@asynccontextmanager
async def remove_firmware_elsewhere(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Leave ``machine`` as the only host with OVMF and swtpm. The other agents restart, and so look for them again."""
    files = [*firmware_descriptors(), *map(Path, filter(None, [shutil.which("swtpm")]))]
    others = [name for name in storm.deployment.names if name != machine]
    async with contextlib.AsyncExitStack() as mounts:
        for name in others:
            await mounts.enter_async_context(_replaced(storm, name, files, Path(os.devnull)))
            kill_all(storm, name, AGENT)
        yield f"OVMF and swtpm are missing on {', '.join(others)}"
    for name in others:
        kill_all(storm, name, AGENT)


@asynccontextmanager
async def unplug_uplink(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    await storm.deployment.machines.shell(machine, f"ip link set dev {UPLINK_PEER} down")
    yield f"the uplink of {BRIDGE} has no carrier"
    await storm.deployment.machines.shell(machine, f"ip link set dev {UPLINK_PEER} up")


@asynccontextmanager
async def recreate_bridge(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    await storm.deployment.machines.shell(machine, f"ip link delete {BRIDGE}")
    yield f"{BRIDGE} is deleted"
    await storm.deployment.create_bridge(machine)
