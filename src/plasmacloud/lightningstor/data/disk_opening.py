"""Opens a server's data directories, and tells an unmounted disk from a new one."""

import contextlib
import sqlite3
from collections.abc import Iterable
from pathlib import Path

from plasmacloud.base.errors import ConfigError, PlasmaError, StorageError
from plasmacloud.base.files.identity import WrongDirectoryError, accept_command, claim
from plasmacloud.base.logging import get_logger
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.piece_files import PieceFiles, read_label
from plasmacloud.lightningstor.records import ObjectDisk

log = get_logger("s3")


def installation_of(directories: Iterable[Path]) -> str:
    """Return the ID of the installation that these directories belong to, or "" if none has been used."""
    for path in directories:
        with contextlib.suppress(OSError):
            if (label := read_label(path)) is not None:
                return label.installation
    return ""


def open_disks(
    stack: contextlib.AsyncExitStack,
    directories: Iterable[Path],
    registered: Iterable[ObjectDisk],
    installation: str,
    fence: int,
) -> dict[str, LocalDisk]:
    """Open the usable directories, and raise `ConfigError` or `StorageError` if there is none.

    ``registered`` are this server's known disks. A labelled disk may appear at any path, but a known path without a
    label is formatted only after the operator has declared it a replacement.
    """
    known = {disk.path: disk.id for disk in registered}
    disks, problem = dict[str, LocalDisk](), PlasmaError("no data directory was given")
    for path in map(Path.absolute, directories):
        try:
            if read_label(path) is None and str(path) in known:
                claim(path, known[str(path)], what="S3 disk")
            disk = LocalDisk(PieceFiles(path, installation), fence)
        except WrongDirectoryError as error:
            problem = error
            log.error(str(error), if_replaced=accept_command(path))
            continue
        except (OSError, sqlite3.Error) as error:
            hint = f"mount an empty disk there and run `{accept_command(path)}`; the other servers will heal it"
            problem = StorageError(f"{path} cannot be used: {error}", hint=hint)
            log.error(str(problem))
            continue
        stack.callback(disk.close)
        if disks.setdefault(disk.id, disk) is not disk:
            raise ConfigError(f"{path} is a copy of {disks[disk.id].path}", hint="empty one of them")
    if not disks:
        raise problem
    return disks
