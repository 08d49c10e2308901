"""Deliberately breaks fencing: a second instance of a VM keeps writing to its disk.

PlasmaVMC cannot be configured to do this, so the lab starts the second QEMU itself. It uses the real instance's command
line, but opens the disk file directly, bypassing all exports and locks. Checks that pass this run prove nothing.
"""

from pathlib import Path

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.ticker_reader import Ticks
from plasmacloud.sandbox.network.processes import command_line

_START_S = 30.0
_OWN = "-name"
"""The first VM-specific QEMU option. The arguments before it tell QEMU where to find its own files."""


async def start_second_copy(rig: VmRig, vm: str) -> ManagedProcess:
    """Start a second instance on the storage machine and wait until it writes.

    The caller must kill it. Raises `PlasmaError`.
    """
    guest = next((guest for guest in rig.hosts.guests() if guest.name.rpartition(".g")[0] == vm), None)
    assert isinstance(rig.workload, Ticks)
    disk = rig.workload.disk_of(vm)
    if guest is None or disk is None:
        raise PlasmaError(f"cannot start a second instance of {vm}: it is not running")
    words = command_line(guest.pid)
    program = [*words[: words.index(_OWN)], "-name", "second copy", "-nodefaults", "-display", "none", "-vga", "none"]
    same = [word for option in ("-machine", "-accel", "-cpu", "-m") for word in _option(words, option)]
    log = rig.directory / "logs" / f"second-copy-{vm}.log"
    argv = [*rig.machines.inside(names.STORAGE), *program, *same, "-blockdev", _file(disk)]
    copy = ManagedProcess(f"second copy of {vm}", [*argv, "-device", "virtio-blk-pci,drive=disk"], log_path=log)
    copy.start()
    boot = rig.workload.newest[vm].boot
    if not await rig.workload.wait(lambda: rig.workload.newest[vm].boot > boot, timeout=_START_S):
        raise PlasmaError(f"the second instance of {vm} did not write to its disk", hint=f"see {log}")
    rig.note(f"a second instance of {vm} was started on purpose: {' '.join(copy.argv)}")
    return copy


def _option(words: list[str], option: str) -> list[str]:
    at = words.index(option)
    return words[at : at + 2]


def _file(disk: Path) -> str:
    node = {"driver": "file", "node-name": "disk", "filename": str(disk.absolute()), "locking": "off"}
    return msgspec.json.encode(node).decode()
