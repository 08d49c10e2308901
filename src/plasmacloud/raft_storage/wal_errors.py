"""Errors of the data directory, with hints for the operator."""

import errno
from pathlib import Path

from plasmacloud.base.errors import ConfigError, StorageError

_REJOIN = (
    "this member's log can no longer be trusted. If a majority of the other members is healthy, they hold the data: "
    "move this directory away, remove the member from the cluster and let it join again as a new one. "
    "Never do that with the last surviving member; restore a backup there"
)


UPGRADE = "upgrade: start the version of plasmacloud that wrote it, or a newer one; the data is intact"


class DirectoryInUse(ConfigError):
    """Another process holds the lock of the data directory."""


class WrongIdentity(ConfigError):
    """The data directory belongs to another cluster or member."""


class UnsupportedFormat(ConfigError):
    """The file is intact, but written by a version of PlasmaCloud that this one cannot read."""


class CorruptLog(StorageError):
    """Data that was acknowledged as durable is corrupt. It is never repaired automatically."""

    def __init__(self, file: str, offset: int, what: str, *, hint: str = _REJOIN) -> None:
        super().__init__(f"{file}, byte {offset}: {what}", hint=hint)
        self.file = file
        self.offset = offset
        self.what = what


class CorruptState(StorageError):
    """The state file is damaged, incomplete, or was not made by PlasmaCloud."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(
            f"state store {path}: {what}",
            hint="move this member's whole data directory away, remove the member from the cluster and let it join "
            "again as a new one; never do that with the last surviving member, restore a backup there",
        )


class WriteFailed(StorageError):
    """A write or sync failed. The state on disk is unknown, so the process must exit and recover on restart."""


class DiskFull(WriteFailed):
    """A write failed because the disk, the quota or the file size limit is reached."""


class NoSegment(DiskFull):
    """There is no space for another log segment. Nothing was written, so the write can be retried."""


class InvalidAppend(StorageError):
    """The caller asked for something that would make the log inconsistent. Nothing was written."""


def is_full(error: BaseException | None) -> bool:
    """Return whether the error means a full disk, an exceeded quota or the file size limit."""
    return isinstance(error, DiskFull) or (
        isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
    )


def write_error(action: str, error: OSError) -> WriteFailed:
    """Convert the ``OSError`` of a write. ``action`` describes the operation and names the file."""
    reason = error.strerror or str(error)
    if is_full(error):
        hint = "free disk space or raise the limit, then restart the member"
        return DiskFull(f"{action} failed: {reason}", hint=hint)
    return WriteFailed(
        f"{action} failed: {reason}",
        hint="check the disk and the kernel log; restart the member only on a healthy disk",
    )
