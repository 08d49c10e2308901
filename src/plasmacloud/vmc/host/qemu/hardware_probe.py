"""Finds out which hardware versions this host can provide, and which one a guest was started with."""

import functools
import subprocess
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.host.qemu.command_line import hardware_of_command
from plasmacloud.vmc.host.qemu.multifd import SYNC_PER_PASS
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS
from plasmacloud.vmc.qemu_programs import Qemu

_VGA_BIOS: Final = "vgabios-stdvga.bin"
_PROBE_S: Final = 20.0


def supported_hardware(qemu: Qemu) -> int:
    """Return the newest version that this QEMU can provide. Some builds lack the firmware of the display adapter."""
    try:
        listing = subprocess.run(
            [qemu.system, *qemu.arguments, "-L", "help"],
            env=qemu.full_environment(),
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_PROBE_S,
            check=True,
        ).stdout
        if any(Path(directory, _VGA_BIOS).exists() for directory in listing.splitlines()):
            return NEWEST
    except (OSError, subprocess.SubprocessError):
        return NEWEST  # If the firmware is missing after all, QEMU's own error is reported for the VM.
    return max(version for version, hardware in VERSIONS.items() if not hardware.display_adapter)


def running_hardware(guest: GuestView) -> int:
    """Return the version of a guest, or the oldest one if its process has ended.

    It is read from QEMU's command line, because the guest may have been started by an earlier agent.
    """
    try:
        return _read_command(guest.pid, guest.started_ns)[0]
    except OSError:
        return OLDEST


def has_multifd(guest: GuestView) -> bool:
    """Return whether a guest was started with `multifd_options`."""
    try:
        return _read_command(guest.pid, guest.started_ns)[1]
    except OSError:
        return False


@functools.lru_cache(maxsize=1024)
def _read_command(pid: int, _started_ns: int) -> tuple[int, bool]:
    """Read a process's hardware version and use of multifd. The start time is in the cache key, as PIDs are reused."""
    command = Path(f"/proc/{pid}/cmdline").read_bytes()
    if not command:  # The process is just starting or has ended, so this answer must not be cached.
        raise ProcessLookupError(pid)
    argv = command.decode(errors="replace").split("\0")
    return hardware_of_command(argv), SYNC_PER_PASS in argv
