"""Chooses the backup to restore, and creates the first member of a new cluster from a backup of the store."""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.plasma_command import run_plasma_json
from plasmacloud.backup.reading import fetched
from plasmacloud.backup.records import Backup
from plasmacloud.backup.verification import temporary_store
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client.transfer.snapshot_file import receive_snapshot
from plasmacloud.control.silence import silence

REVISION_BUMP: Final = 1_000_000_000
"""The revision bump of a restored store, because clients may have seen revisions newer than the backup."""
_LONGEST_S: Final = 3600.0
_COMPLETE_WITHIN_NS: Final = 2 * 86400 * 10**9

log = get_logger("backup")


class PointInTime(msgspec.Struct, frozen=True):
    """The time of a store backup that the operator has named, and that of the next one, or 0 if there is none."""

    taken_ns: int
    next_ns: int = 0

    def select(self, newest_first: Sequence[Backup]) -> list[Backup]:
        """Return a source's backups up to this point, including the one that the same run took after the store's."""
        earlier = [each for each in newest_first if (each.run_ns or each.taken_ns) <= self.taken_ns]
        later = [each for each in newest_first if each not in earlier and not 0 < self.next_ns <= each.taken_ns]
        # Earlier releases did not record the run, and another machine's run may have taken a source's first backup.
        return [each for each in later[-1:] if not each.run_ns or not earlier] + earlier


def by_preference(newest_first: Sequence[Backup]) -> list[Backup]:
    """Sort backups for a restore. One with all disks goes before a slightly newer one whose job excludes some."""
    return sorted(
        newest_first, key=lambda each: each.taken_ns - _COMPLETE_WITHIN_NS * bool(each.excluded), reverse=True
    )


async def choose(place: BackupDestination, name: str | None, *, partial: bool = False) -> Backup:
    """Return the named backup, or by default the newest verified one. Raises `ConfigError`.

    With ``partial``, a backup also qualifies if only some of its data is intact.
    """
    found = await place.backups()
    if name is not None:
        for each in found:
            if each.name == name:
                return each
        raise ConfigError(f"there is no backup {name} in {place}", hint="see `plasma backup list`")
    if not found:
        raise ConfigError(
            f"there are no backups in {place}", hint="check the location and the name: `plasma backup list`"
        )
    proven = next((each for each in by_preference(found) if each.proven or (partial and each.partial)), None)
    if proven is None:
        hint = "to restore an unverified or damaged backup, name one from `plasma backup list`"
        raise ConfigError(f"no backup in {place} has been verified by a test restore", hint=hint)
    return proven


async def choose_for_restore(
    home: BackupDestination, source: str, name: str | None, say: Callable[[str], None]
) -> tuple[BackupDestination, Backup]:
    """Return a source's location and the backup that `choose` selects there, and say why newer ones are skipped."""
    place = home.below(source)
    chosen = await choose(place, name, partial=source.startswith(("buckets/", "images/")))
    for newer in () if name else await place.backups():
        if newer.taken_ns > chosen.taken_ns:
            reason = "its job excludes disks" if newer.proven else newer.problem or "it was never verified"
            say(f"skipping the newer {newer.name}: {reason}")
    return place, chosen


async def restore(
    place: BackupDestination,
    backup: Backup,
    key: bytes | None,
    *,
    member: str,
    data_dir: Path,
    listen_peer: str,
    silent: bool = False,
) -> dict[str, Any]:
    """Create the member's data directory, and return the output of `plasma chainfire snapshot restore`.

    With ``silent``, the store is silent and its credentials are suspended before its first request. The result's field
    ``silent`` says whether the new store is silent. Raises `PlasmaError`.
    """
    async with fetched(place, backup, key) as snapshot:
        is_silent = (silent and await _silence_snapshot(snapshot, backup)) or backup.restores_silent
        arguments = ["--name", member, "--data-dir", str(data_dir), "--listen-peer", listen_peer]
        arguments += ["--cluster-token", f"restored-{secrets.token_hex(4)}", "--bump-revision", str(REVISION_BUMP)]
        output = await run_plasma_json(["chainfire", "snapshot", "restore", str(snapshot), *arguments], _LONGEST_S)
    return output | {"silent": is_silent}


async def _silence_snapshot(snapshot: Path, backup: Backup) -> bool:
    """Replace a fetched snapshot with a silent one. A failure returns False, because it must not prevent a restore."""
    silenced = snapshot.with_name("silenced")
    try:
        async with temporary_store(snapshot, backup.size_bytes, backup.revision, snapshot.parent) as client:
            await silence(client)
            with await asyncio.to_thread(lambda: silenced.open("xb+")) as file:
                await receive_snapshot(client, client.endpoints[0], file)
        await asyncio.to_thread(silenced.replace, snapshot)
    except (PlasmaError, OSError) as error:
        log.warning("cannot silence the restored store", reason=str(error))
        return False
    return True
