"""Placement of a member's log on another disk (``--wal-dir``).

The log lives in a subdirectory of its own there, and ``DATA_DIR/wal`` is a symbolic link to it. So offline commands
find the log without the flag, and a disk that is not mounted shows as a dangling link instead of an empty log.

A log is moved by copying it, creating the link under a temporary name, and two renames. `check_link` finishes a move
that was interrupted between the renames. The target of a link is never deleted: a copy of the data directory may use
it.
"""

import os
import shutil
import tempfile
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.install import LOG
from plasmacloud.raft_storage.wal_errors import write_error

_NEXT = f"{LOG}.next"  # the link to a complete copy
_MOVED = f"{LOG}.moved"  # the former log, or the link to it


def check_link(data_dir: Path) -> None:
    """Finish an interrupted move, and raise `ConfigError` if the log's disk is missing. Hold the directory's lock."""
    link = data_dir / LOG
    if not os.path.lexists(link) and (data_dir / _NEXT).is_symlink():
        (data_dir / _NEXT).rename(link)
        OsDisk().sync_directory(data_dir)
    if link.is_symlink() and not link.is_dir():
        raise ConfigError(
            f"the log of this member is in {link.readlink()}, which does not exist",
            hint="mount that disk; if it is lost, replace the member and let it join with an empty data directory",
        )


def place_log(data_dir: Path, wal_dir: Path) -> Path | None:
    """Move the closed log below ``wal_dir`` unless it is there, and return its new place. Raises `StorageError`."""
    disk, link = OsDisk(), data_dir / LOG
    try:
        disk.remove_tree(data_dir / _MOVED)
        disk.remove_tree(data_dir / _NEXT)
        if link.resolve() == wal_dir.resolve() or (link.is_symlink() and link.resolve().parent == wal_dir.resolve()):
            return None
        disk.make_directory(wal_dir)
        target = Path(tempfile.mkdtemp(prefix=f"{LOG}-", dir=wal_dir.absolute()))
        try:
            _copy_files(link, target)
        except OSError:
            shutil.rmtree(target, ignore_errors=True)
            raise
        disk.sync_directory(target)
        disk.sync_directory(wal_dir)
        (data_dir / _NEXT).symlink_to(target)
        disk.sync_directory(data_dir)
        if link.exists():
            link.rename(data_dir / _MOVED)
            disk.sync_directory(data_dir)
        (data_dir / _NEXT).rename(link)
        disk.sync_directory(data_dir)
        disk.remove_tree(data_dir / _MOVED)
    except OSError as error:
        raise write_error(f"moving the log to {wal_dir}", error) from error
    return target


def _copy_files(source: Path, target: Path) -> None:
    for file in source.iterdir() if source.exists() else ():
        if file.is_file():
            with Path(shutil.copy(file, target)).open("rb") as copy:
                os.fsync(copy.fileno())
