"""The physical drives of a storage server, as it reports them, and the requests to drain them."""

import re
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError

DRIVE_DRAINS: Final = "/plasmacloud/vmc/v1/drive-drains/"
"""The prefix of one empty key for each drive that is to be emptied. Users write it, and the drive's server reads it."""
ANY_CLASS: Final = "any"
"""What users write for a volume that asks for no class. It is stored as an empty string."""
_CLASS: Final = re.compile(r"[a-z][a-z0-9-]{0,19}")


class DriveStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A directory in which a storage server keeps volumes. The first drive of a server is its data directory."""

    path: str
    drive_class: str = ""
    free_bytes: int = 0
    total_bytes: int = 0
    full: bool = False
    problem: str = ""  # why it is failing or unavailable
    draining: bool = False
    files: int = 0  # the number of its volumes, including those of snapshots
    volumes: dict[str, tuple[str, ...]] = {}  # by disk: the names of the volumes that it holds

    @property
    def state(self) -> str:
        if self.problem:
            return f"failed: {self.problem}"
        if self.draining:
            return "draining" if self.files else "drained"
        return "full" if self.full else "ok"

    def has_class(self, drive_class: str) -> bool:
        """Return whether the drive satisfies a request for this class, which may be empty."""
        return drive_class in ("", self.drive_class)


class VolumeMove(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a volume that moves between two drives of one server."""

    disk: str
    volume: str
    target: str  # `DriveStatus.path`
    percent: int = 0


def drain_key(server: str, path: str) -> str:
    return f"{DRIVE_DRAINS}{server}:{path}"


def check_class(text: str) -> str:
    """Return the stored form of a drive class. Raises `ConfigError`."""
    if text and not _CLASS.fullmatch(text):
        hint = "use up to 20 lower-case letters, digits and hyphens, such as ssd or hdd"
        raise ConfigError(f"{text!r} is not a valid drive class", hint=hint)
    return "" if text == ANY_CLASS else text
