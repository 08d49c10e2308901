"""Reads from a destination's own files which sources it holds, their space and their locks. No cluster is needed."""

import contextlib
import functools
import os
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.chunks.object_locks import read_lock
from plasmacloud.backup.destinations import BackupDestination, BucketDestination, stored_sources
from plasmacloud.backup.records import Backup
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Failed, parse_result

_FILES_PER_CALL: Final = 1000


class StoredSource(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one identity in a source's folder.

    ``used_bytes`` is the size of the whole folder, so it is given only for the folder's newest identity.
    ``locked_until_ns`` is the end of the newest backup's S3 object lock, or 0.
    """

    source: str
    identity: str
    backups: int
    newest_ns: int
    used_bytes: int | None
    locked_until_ns: int
    lock_mode: str


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """A destination's sources. ``used_bytes`` includes unfinished backups, and chunks that outlive their source."""

    sources: list[StoredSource]
    used_bytes: int
    free_bytes: int | None


async def read_contents(home: BackupDestination) -> Contents:
    """List all sources at a location. Raises `PlasmaError`."""
    if not isinstance(home, BucketDestination) and not await on_share(path := Path(str(home)), path.is_dir):
        raise ConfigError(f"directory {home} does not exist", hint="check the path, and whether it is mounted")
    rows, total_bytes = [], 0
    for source in await stored_sources(home):
        place, identities = home.below(source), dict[str, list[Backup]]()
        for backup in await place.backups():
            identities.setdefault(backup.identity, []).append(backup)
        total_bytes += (used_bytes := await _used_bytes(place, recursive=bool(source)))
        for position, (identity, backups) in enumerate(identities.items()):
            mode, until_ns = await lock_of(place, backups[0])
            rows.append(
                StoredSource(
                    source=source or "store",
                    identity=identity,
                    backups=len(backups),
                    newest_ns=backups[0].taken_ns,
                    used_bytes=None if position else used_bytes,
                    locked_until_ns=until_ns,
                    lock_mode=mode,
                )
            )
    async with home.blobs() as blobs:
        return Contents(sources=rows, used_bytes=total_bytes, free_bytes=await blobs.free_bytes())


async def lock_of(place: BackupDestination, backup: Backup) -> tuple[str, int]:
    """Return the mode and the end of a backup's object lock, or an empty string and 0."""
    if isinstance(place, BucketDestination):
        async with place.connected() as (s3, root):
            try:
                if lock := await read_lock(s3, root.below(f"{backup.name}.backup")):
                    return lock[0].lower(), int(lock[1].timestamp()) * 10**9
            except S3Failed as error:
                if error.code not in ("404", "NoSuchKey"):
                    raise
    return "", 0


async def _used_bytes(place: BackupDestination, *, recursive: bool) -> int:
    """Add up the files. The backups' own sizes miss the chunks that they have inherited from pruned ones."""
    if not isinstance(place, BucketDestination):
        with reported_as(StorageError, f"cannot measure {place}"):
            return await _folder_bytes(Path(str(place)), recursive=recursive)
    async with place.connected() as (s3, root):
        query, total = {"list-type": "2", "prefix": root.below("").key} | ({} if recursive else {"delimiter": "/"}), 0
        while True:
            page = parse_result(root, await s3.ask("GET", S3Path(root.bucket), b"", None, **query))
            total += sum(int(size.text or 0) for size in page.iterfind("Contents/Size"))
            if not (token := page.findtext("NextContinuationToken")):
                return total
            query["continuation-token"] = token


async def _folder_bytes(folder: Path, *, recursive: bool) -> int:
    """Measure in short calls, each of which has the deadline of `on_share`."""

    def list_entries() -> tuple[list[str], list[str]]:
        files, folders = list[str](), list[str]()
        with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
            for entry in entries:
                (folders if entry.is_dir(follow_symlinks=False) else files).append(entry.name)
        return files, folders

    def add_sizes(names: list[str]) -> int:
        total = 0
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # A prune may be running.
                total += (folder / name).lstat().st_size
        return total

    total, (files, folders) = 0, await on_share(folder, list_entries)
    for at in range(0, len(files), _FILES_PER_CALL):
        total += await on_share(folder, functools.partial(add_sizes, files[at : at + _FILES_PER_CALL]))
    for name in folders if recursive else ():
        total += await _folder_bytes(folder / name, recursive=True)
    return total
