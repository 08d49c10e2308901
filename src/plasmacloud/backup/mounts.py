"""Detects a backup folder whose file system is not mounted, before anything is written to the disk underneath."""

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
    for point in (_mount_points(FSTAB) - _mount_points(_MOUNTED)) & {path, *path.parents} - {Path("/")}:
        raise ConfigError(f"{point} is listed in {FSTAB} but is not mounted", hint=f"run: mount {point}")


def _mount_points(table: Path) -> set[Path]:
    try:
        rows = [line.split() for line in os.fsdecode(table.read_bytes()).splitlines()]
    except OSError:
        return set()
    points = [row[1] for row in rows if len(row) > 1 and not row[0].startswith("#")]
    return {Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), point)) for point in points}


def _is_unused(folder: Path) -> bool:
    return not (folder / MARKER).exists() and not any(folder.glob("store-*.json"))
