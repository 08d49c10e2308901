"""Deliberately breaks fencing: a second instance of a VM keeps writing to its disk.

PlasmaVMC cannot be configured to do this, so the lab starts the second QEMU itself. It uses the real instance's NBD
export and credentials, because the pool would reject a direct write to the disk file as damage. Checks that pass this
run prove nothing.
"""

import asyncio
from itertools import pairwise
from pathlib import Path

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.process_info import command_line
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.ticker_reader import Ticks

_START_S = 30.0
_OWN = "-name"
"""The first VM-specific QEMU option. The arguments before it tell QEMU where to find its own files."""


async def start_second_copy(rig: VmRig, vm: str) -> ManagedProcess:
    """Start a second instance on the VM's host and wait until it writes.

    The caller must kill it. Raises `PlasmaError`.
    """
    guest = next((guest for guest in rig.hosts.guests() if guest.name.rpartition(".g")[0] == vm), None)
    assert isinstance(rig.workload, Ticks)
    if guest is None:
        raise PlasmaError(f"cannot start a second instance of {vm}: it is not running")
    words = command_line(guest.pid)
    program = [*words[: words.index(_OWN)], "-name", "second copy", "-nodefaults", "-display", "none", "-vga", "none"]
    same = [word for option in ("-machine", "-accel", "-cpu", "-m") for word in _option(words, option)]
    log = rig.directory / "logs" / f"second-copy-{vm}.log"
    directory = await asyncio.to_thread(Path(f"/proc/{guest.pid}/cwd").readlink)
    argv = [*rig.machines.inside(guest.host), "env", f"--chdir={directory}", *program, *same, *_disk_options(words)]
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


def _disk_options(words: list[str]) -> list[str]:
    """Return the options that connect a block node called ``disk`` to the export on this command line."""
    options = list(pairwise(words))
    credentials = [word for pair in options if pair[0] == "-object" and "tls-creds" in pair[1] for word in pair]
    nodes = (msgspec.json.decode(value) for option, value in options if option == "-blockdev")
    export = next(node for node in nodes if node["driver"] == "nbd")
    return [*credentials, "-blockdev", msgspec.json.encode(export | {"node-name": "disk"}).decode()]
