"""Identifies the file system of a backup folder, so that nothing is written to the disk below a missing mount."""

import os
import re
from pathlib import Path
from typing import Final

from plasmacloud.backup.records import FOLDERS, read_report
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.identity import MARKER, claim
from plasmacloud.client import Client
from plasmacloud.control.directory_identity import identity_key

FSTAB = Path("/etc/fstab")
_MOUNTED: Final = Path("/proc/self/mounts")
_LOCAL_TYPES: Final = ("bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs")


async def claim_folder(client: Client, machine: str, folder: Path) -> None:
    """Create a new backup folder, or check that a known one is still the same. Raises `PlasmaError`."""
    key = identity_key(FOLDERS, machine, folder)
    found = (await client.get(key)).first
    known = "" if found is None else found.value.decode()
    if not known and (before := await read_report(client, machine)) is not None:
        if before.folder == str(folder) and before.last_ns and await on_share(folder, lambda: _is_unused(folder)):
            known = "unmarked"  # release 0.2.0 stored backups here, and wrote no marker
            await client.put(key, known)
    elif known == "unmarked" and not await on_share(folder, lambda: _is_unused(folder)):
        known = ""
    await on_share(folder, lambda: check_mounted(folder))
    identity = await on_share(folder, lambda: claim(folder, known, what="backup folder"))
    if identity != known:
        await client.put(key, identity)


def check_mounted(folder: Path) -> None:
    """Raise `ConfigError` if the folder lies below a mount point of /etc/fstab on which nothing is mounted."""
    path = Path(os.path.realpath(folder))
    for point in (_mount_points(FSTAB).keys() - _mount_points(_MOUNTED).keys()) & {path, *path.parents} - {Path("/")}:
        raise ConfigError(f"{point} is listed in {FSTAB} but is not mounted", hint=f"run: mount {point}")


def is_local(folder: Path) -> bool:
    """Return whether a folder, which need not exist, is known to be on a file system of this machine."""
    path, types = Path(os.path.realpath(folder)), _mount_points(_MOUNTED)
    return next((types[each] for each in (path, *path.parents) if each in types), "") in _LOCAL_TYPES


def _mount_points(table: Path) -> dict[Path, str]:
    """Return the type of the file system at each mount point."""
    try:
        rows = [line.split() for line in os.fsdecode(table.read_bytes()).splitlines()]
    except OSError:
        return {}
    return {
        Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), row[1])): "".join(row[2:3])
        for row in rows
        if len(row) > 1 and not row[0].startswith("#")
    }


def _is_unused(folder: Path) -> bool:
    return not (folder / MARKER).exists() and not any(folder.glob("store-*.json"))
