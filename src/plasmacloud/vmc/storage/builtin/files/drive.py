"""One drive of a storage server, and the check that it is still mounted."""

from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.identity import WrongDirectoryError, accept_command, claim_locally
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth


@dataclass(eq=False, kw_only=True)
class Drive:
    path: Path
    drive_class: str
    health: DriveHealth
    folder: Path | None
    """The folder on the drive that symbolic links lead to, or None for the data directory."""
    is_configured: bool = True
    """Whether the drive is in the configuration. One that was removed while it still has files is drained."""
    draining: bool = False
    promised_bytes: int = 0
    files: dict[Path, int] = field(default_factory=dict)
    """The allocated bytes of each volume and snapshot file, by its path in the data directory."""

    @property
    def is_usable(self) -> bool:
        """Whether the drive may receive new data."""
        return not (self.health.problem or self.health.is_full or self.draining)

    def may_keep(self, drive_class: str) -> bool:
        return self.has_class(drive_class) and not self.draining

    def has_class(self, drive_class: str) -> bool:
        return drive_class in ("", self.drive_class)


def further_drive(path: Path, drive_class: str, server: str, memory: Path, *, is_configured: bool) -> Drive:
    """Return a drive other than the data directory, whose identity is remembered in ``memory``. This does no I/O."""
    folder = path / f"plasma-{server}" / "disks"

    def check_mount() -> str:
        if not path.is_dir():
            return "the directory does not exist"
        try:
            claim_locally(path, memory, what="drive")
        except WrongDirectoryError:
            return f"it is not mounted; if it was replaced, run `{accept_command(path)}`"
        except ConfigError as error:
            return str(error)
        if not folder.exists():
            for directory in (folder.parent, folder):
                directory.mkdir(exist_ok=True)
                sync_directory(directory.parent)
        return ""

    health = DriveHealth(folder.parent, check_mount)
    return Drive(path=path, drive_class=drive_class, health=health, folder=folder, is_configured=is_configured)
