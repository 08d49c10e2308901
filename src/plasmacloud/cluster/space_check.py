"""Reports the file systems of a machine's roles that are filling up, and which roles use the most of them."""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Final

from plasmacloud.base.files.free_space import Fullness, measure, mount_point
from plasmacloud.base.process_info import command_line
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.control.conditions import SPACE, Condition, Effect

USERS: Final = {
    "pool": "VM disks",
    "objects": "objects",
    "metrics": "metrics",
    "store": "the store",
    "host": "VM logs",
    "backup": "backups",
}
_RECOUNT_S: Final = 6 * 3600.0
_LARGEST: Final = 3


def role_directories(state: MachineState, roles: Iterable[str] = USERS) -> dict[Path, str]:
    """Return the directories in which these running roles keep data, each with its role."""
    pids = {role.name: role.pid for role in state.roles}
    return {
        Path(value.partition(":")[2] if flag == "--drive" else value).expanduser(): role
        for role in roles
        for flag, value in pairwise(command_line(pids.get(role, 0)))
        if flag in ("--data-dir", "--wal-dir", "--drive", "--to")
    }


class SpaceCheck:
    """Keeps ``conditions`` up to date. Any thread may read them."""

    def __init__(self) -> None:
        self.conditions: list[Condition] = []
        self._levels: dict[Path, Fullness] = {}  # by mount point
        self._users: dict[Path, str] = {}
        self._counted_at = 0.0

    def poll(self, directories: Mapping[Path, str]) -> None:
        """Check the result of `role_directories`. This blocks, and it counts files only when a level has changed."""
        previous, self._levels, mounts = self._levels, {}, {}
        for directory in directories:
            with contextlib.suppress(OSError):  # The role reports a missing drive.
                space = measure(directory)
                if space.level(Fullness.NEARFULL):
                    mount = mounts[directory] = mount_point(directory)
                    self._levels[mount] = space.level(previous.get(mount, Fullness.OK))
        self._publish()
        if self._levels != previous or time.monotonic() > self._counted_at + _RECOUNT_S:
            self._counted_at = time.monotonic()
            for mount in self._levels:
                with contextlib.suppress(OSError):
                    own = {path: directories[path] for path in mounts if mounts[path] == mount}
                    self._users[mount] = f": it holds {_largest_users(own)}"
            self._publish()

    def _publish(self) -> None:
        self.conditions = [
            Condition(
                kind=SPACE,
                subject=str(mount),
                message=level.describe(str(mount)) + self._users.get(mount, ""),
                effect=Effect.WARN if level is Fullness.FULL else Effect.NOTE,
            )
            for mount, level in self._levels.items()
            if level
        ]


def _largest_users(directories: Mapping[Path, str]) -> str:
    space, sizes = measure(next(iter(directories))), Counter[str]()
    for directory, role in directories.items():
        sizes[USERS[role]] += _allocated_bytes(directory, directories)
    unexplained = space.total_bytes - space.free_bytes - sizes.total()
    sizes["other files" if unexplained > 0 else USERS["pool"]] += unexplained  # Only the pool's files share blocks.
    return ", ".join(f"{user} ({size / space.total_bytes:.0%})" for user, size in (+sizes).most_common(_LARGEST))


def _allocated_bytes(directory: Path, others: Mapping[Path, str]) -> int:
    total = 0
    for parent, folders, files in os.walk(directory):
        folders[:] = [it for it in folders if Path(parent, it) not in others and not os.path.ismount(Path(parent, it))]
        for name in files:
            with contextlib.suppress(OSError):
                total += Path(parent, name).lstat().st_blocks * 512
    return total
