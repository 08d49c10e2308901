"""Invariants of snapshot installation (`raft_storage.install`): each step is durable, and the installation completes.

A random crash rarely hits the point at which a mistake matters, and the damage rarely shows soon afterwards. The steps
are therefore checked directly. The new data must be durable before the decision to install it, each directory change
must be durable before the next, and startup must never leave an installation half finished.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.raft_storage.install import FRESH_SUFFIX, PENDING_NAME, STATE
from plasmacloud.sim.runtime.disk import Folder, PowerLoss, SimDisk
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember

_DRAFT = Path(PENDING_NAME).with_suffix(".tmp").name


class InstallSteps:
    """Checks each directory change that one member process makes. ``fail`` receives violations."""

    def __init__(self, disk: SimDisk, directory: Path, fail: Callable[[Violation], None]) -> None:
        self._disk = disk
        self._directory = directory
        self._fail = fail
        self.ends_at = 0  # crash before the nth change after the decision to install; 0 disables this
        # This process cannot know that an earlier one finished an installation without syncing, but it can see a
        # pending decision.
        folder = disk.find(directory)
        self._inherited = list(folder.unsynced) if isinstance(folder, Folder) else []

    def changes(self, path: Path) -> None:
        """Check the directory just before ``path`` is created, renamed or removed."""
        folder = self._disk.find(self._directory)
        if path.parent != self._directory or not isinstance(folder, Folder):
            return
        decided = PENDING_NAME in folder.names
        unsynced = [
            change for change in folder.unsynced if decided or not any(change is each for each in self._inherited)
        ]
        under_way = decided or any(PENDING_NAME in change for change in unsynced)
        if path.name == PENDING_NAME and not under_way:
            unsynced = [change for change in unsynced if change.keys() != {_DRAFT}]
        elif not under_way:
            return
        elif self.ends_at:
            self.ends_at -= 1
            if not self.ends_at:
                self._disk.end()
                raise PowerLoss
        if unsynced:
            names = ", ".join(sorted({name for change in unsynced for name in change}))
            self._fail(
                Violation(
                    "snapshot installation steps are durable",
                    f"{path} was changed before the previous step was durable; not synced: {names}",
                )
            )


def check_installed(member: "RunningMember") -> None:
    """Check that no partial snapshot installation remains after startup."""
    disk, directory = member.environment.disk, member.config.data_dir
    left = {PENDING_NAME, STATE + FRESH_SUFFIX, STATE + ".old"} & set(disk.list_directory(directory))
    if left:
        raise Violation(
            "a snapshot installation completes",
            f"member {member.raft.id:x} started with leftover files: {', '.join(sorted(left))}",
        )
