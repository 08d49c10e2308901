"""The storm's machines with small drives, low limits, and a QEMU that can be updated."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Final

from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S, LONG_TIMERS

BALLAST: Final = "ballast"
_FULLNESS: Final = 0.6
_SETTINGS: Final = {
    "PLASMA_CHAINFIRE_SERVE_QUOTA_BACKEND_BYTES": "16MiB",
    # The history must be full within the first third of the year, or the store's size cannot level off.
    "PLASMA_CHAINFIRE_SERVE_HISTORY_LIMIT": "1MiB",
    "PLASMA_POOL_SERVE_OVERCOMMIT": "10000",  # The reference VM has a thin volume of 1 TiB.
    "PLASMA_HOST_RUN_CPUS": "32",
    "PLASMA_HOST_RUN_STOP_TIMEOUT": "60s",
}
_VERSION: Final = re.compile(rb"QEMU emulator version (\d+\.\d+\.)(\d+)")


def next_bug_fix_release(program: bytes) -> tuple[bytes, str]:
    """Return a QEMU executable whose ``--version`` has the next bug-fix number of the same length, and that version."""
    if (match := _VERSION.search(program)) is None:
        raise NotApplicable("the lab cannot find the version in QEMU's executable")
    series, number = match[1].decode(), match[2].decode()
    following = str(int(number) + 1)[: len(number)]
    return program.replace(match[0], match[0][: -len(number)] + following.encode()), series + following


class YearDeployment(Deployment):
    """Three machines. Each host has its pool on an in-memory drive of ``drive_bytes``."""

    storage_workers = 1
    host_memory = "2560MiB"
    restart_delay_s: int = DEFAULT_RESTART_DELAY_S
    auto_repair: str | None = None

    def __init__(self, directory: Path, drive_bytes: int, lease_s: int, *, has_backups: bool) -> None:
        unused_roles = ("objects", "metrics", *(() if has_backups else ("backup",)))
        settings = LONG_TIMERS | _SETTINGS
        settings |= {"PLASMA_MIN_FAILURE_TIMEOUT": f"{lease_s}s", "PLASMA_HOST_RUN_MEMORY": self.host_memory}
        super().__init__(directory, 3, sys.executable, unused_roles, timers=settings)
        self.machines.drives = {self.pool(name): drive_bytes for name in self.hosts}
        self._updated_qemu: tuple[Path, Path] | None = None

    def fill_drive(self, name: str) -> None:
        """Add a file that stands for the data of further guests, so that the drive is 60 % full."""
        ballast = self.visible_pool(name) / BALLAST
        ballast.unlink(missing_ok=True)
        usage = shutil.disk_usage(ballast.parent)
        with ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(1, int(usage.total * _FULLNESS) - usage.used))

    async def update_qemu(self, installed: Path) -> str:
        """Replace QEMU's executable on all machines while its processes keep running, and return the new version."""
        previous = self._updated_qemu[0] if self._updated_qemu else installed
        program, version = next_bug_fix_release(previous.read_bytes())
        update = self.directory / f"qemu-{version}"
        if not update.exists():
            update.write_bytes(program)
            update.chmod(0o755)
        self._updated_qemu = update, installed
        for name in self.names:
            await self._mount_qemu(name)
        return version

    async def _prepare_boot(self, name: str) -> None:
        await super()._prepare_boot(name)
        await self._mount_qemu(name)

    async def _mount_qemu(self, name: str) -> None:
        """Cover the installed executable. Only that machine sees the mount, and only until it is switched off."""
        if self._updated_qemu is not None:
            await self.machines.shell(name, shlex.join(["mount", "-n", "--bind", *map(str, self._updated_qemu)]))
