"""Drives of a limited speed: ext4 in memory, behind the kernel's I/O throttle. They need root.

The throttle has one queue for each drive and direction, so a small write waits behind large ones as on a real drive.
"""

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.system_tools import environment

_GROUPS: Final = Path("/sys/fs/cgroup")
_OLD_GROUPS: Final = _GROUPS / "blkio"
_SIZE_BYTES: Final = 8 << 30
_COMMAND_S: Final = 60.0
_END_S: Final = 20.0


def throttle_problem() -> str | None:
    """Return why this computer cannot throttle drives, or None if it can."""
    if os.geteuid() != 0 or not Path("/dev/loop-control").exists():
        return "it needs root and loop devices"
    with contextlib.suppress(OSError):
        if _OLD_GROUPS.is_dir() or "io" in (_GROUPS / "cgroup.subtree_control").read_text().split():
            return None
    return "it needs the I/O controller of the kernel's control groups"


class ThrottledDrives:
    """One drive for each name. The limits apply to the programs that start with `wrapper`. Raises `ConfigError`."""

    def __init__(self) -> None:
        self._group = (_OLD_GROUPS if _OLD_GROUPS.is_dir() else _GROUPS) / f"plasma-lab-{os.getpid()}"
        self._devices: dict[str, str] = {}
        self.wrapper = ("sh", "-c", 'echo 0 >"$0" && exec "$@"', str(self._group / "cgroup.procs"))

    @contextlib.contextmanager
    def mounted(self, places: Mapping[str, Path]) -> Iterator[None]:
        """Mount new drives during a block. Mount namespaces that it creates keep them, and free them when they end."""
        with contextlib.ExitStack() as stack, reported_as(ConfigError, "cannot create a throttled drive"):
            self._group.mkdir(exist_ok=True)
            for name, place in places.items():
                place.mkdir(parents=True, exist_ok=True)
                with open(os.memfd_create(name), "wb") as memory:
                    memory.truncate(_SIZE_BYTES)
                    path = f"/proc/{os.getpid()}/fd/{memory.fileno()}"
                    _run("mkfs.ext4", "-q", "-O", "^has_journal", path)  # A journal's thread would evade the throttle.
                    device = _run("losetup", "--find", "--show", path).strip()
                try:
                    _run("mount", device, str(place))
                    stack.callback(_run, "umount", "--lazy", str(place))
                finally:
                    _run("losetup", "--detach", device)  # This takes effect with the last unmount.
                (place / "lost+found").rmdir()
                self._devices[name] = f"{os.major(number := place.stat().st_dev)}:{os.minor(number)}"
            yield

    def limit(self, name: str, *, bytes_per_s: int = 0, writes_per_s: int = 0) -> None:
        """Set the speed at which a drive writes. 0 means no limit."""
        device = self._devices[name]
        with reported_as(ConfigError, f"cannot throttle the drive of {name}"):
            if self._group.parent == _OLD_GROUPS:
                (self._group / "blkio.throttle.write_bps_device").write_text(f"{device} {bytes_per_s}")
                (self._group / "blkio.throttle.write_iops_device").write_text(f"{device} {writes_per_s}")
            else:
                limits = f"wbps={bytes_per_s or 'max'} wiops={writes_per_s or 'max'}"
                (self._group / "io.max").write_text(f"{device} {limits}")

    def close(self) -> None:
        """Remove the control group, as soon as its killed programs have ended."""
        deadline_s = time.monotonic() + _END_S
        while self._group.exists() and time.monotonic() < deadline_s:
            try:
                self._group.rmdir()
            except OSError:
                time.sleep(0.1)


def _run(*words: str) -> str:
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=_COMMAND_S, env=environment())
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{words[0]} did not finish within {_COMMAND_S:g} s") from None
    if done.returncode:
        raise ConfigError(f"{words[0]} failed: {done.stderr.strip()}")
    return done.stdout
