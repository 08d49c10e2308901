"""The way back: the first member of a new store, from a backup."""

import secrets
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.operations.backup.creation import fetched
from plasmacloud.operations.backup.destinations import BackupPlace
from plasmacloud.operations.backup.plasma_command import ask_plasma
from plasmacloud.operations.backup.records import Backup

ABOVE: Final = 1_000_000_000
"""Clients may have seen more revisions than a backup has: the new store begins so far above it."""
_LONGEST_S: Final = 3600.0


async def choose(place: BackupPlace, name: str | None) -> Backup:
    """The one of this name, or the newest that a trial has proven. Raises `ConfigError`."""
    found = await place.backups()
    if name is not None:
        for each in found:
            if each.name == name:
                return each
        raise ConfigError(f"there is no backup {name} in {place}", hint="`plasma backup list` shows them")
    proven = next((each for each in found if each.proven), None)
    if proven is None:
        hint = (
            "name one of `plasma backup list`, if it must be"
            if found
            else "there is none at all: is it the right place?"
        )
        raise ConfigError(f"no backup in {place} was proven by a trial", hint=hint)
    return proven


async def restore(
    place: BackupPlace, backup: Backup, key: bytes | None, *, member: str, data_dir: Path, listen_peer: str
) -> dict[str, Any]:
    """Make the member's data directory. Returns what `plasma chainfire snapshot restore` says. Raises `PlasmaError`."""
    async with fetched(place, backup, key) as snapshot:
        arguments = ["--name", member, "--data-dir", str(data_dir), "--listen-peer", listen_peer]
        arguments += ["--cluster-token", f"restored-{secrets.token_hex(4)}", "--bump-revision", str(ABOVE)]
        return await ask_plasma(["chainfire", "snapshot", "restore", str(snapshot), *arguments], _LONGEST_S)
