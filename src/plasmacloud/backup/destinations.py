"""Backup destinations: a folder, or a prefix in any S3 bucket. Both use the same file names."""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

from plasmacloud.backup.chunks.blobs import Blobs, BucketBlobs, FolderBlobs
from plasmacloud.backup.chunks.damage import with_damage
from plasmacloud.backup.chunks.object_locks import extend_locks
from plasmacloud.backup.chunks.past_blobs import READ_ONLY, PastBlobs
from plasmacloud.backup.folder import Busy, Folder, decode_backup
from plasmacloud.backup.mounts import claim_folder
from plasmacloud.backup.records import NAME, Backup, name_at
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import expand_path
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path, find_account, is_s3, parse_path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.control.record_rewrite import rewrite

_LOCKS = store_keys.BACKUP + "locks/"


class BackupDestination(Protocol):
    """A location that stores backups. All methods raise `PlasmaError`."""

    def below(self, name: str) -> "BackupDestination":
        """Return the sub-location for one backup source. The store's backups are at the top level."""

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        """List the backups, newest first. Corrupt metadata is skipped, or with ``strict`` is an error."""

    async def prepare(self, client: Client, machine: str) -> None:
        """Check that this top-level destination is the one that the machine used before, or set up a new one."""

    def blobs(self) -> contextlib.AbstractAsyncContextManager[Blobs]:
        """Yield access to the other files at this location."""

    def taking(
        self, client: Client, kind: str, now_ns: int
    ) -> contextlib.AbstractAsyncContextManager[tuple[str, Path]]:
        """Lock the destination, and yield the name and draft file of a new backup. Raises `Busy` if it is locked."""

    async def finish(self, backup: Backup, draft: Path) -> None:
        """Commit a draft as a complete backup."""

    async def describe(self, backup: Backup, stored: bytes | None = None) -> None:
        """Write a backup's metadata, or replace the version ``stored``."""

    async def remove(self, backup: Backup) -> None:
        """Delete a backup, metadata first."""

    async def protect(self, backup: Backup) -> None:
        """If the destination has made a new backup immutable, do the same for the older data that it uses."""

    def opened(self, backup: Backup) -> contextlib.AbstractAsyncContextManager[Path]:
        """Yield a backup's data as a local file, which does not exist if the data is missing."""


def open_destination(text: str, credentials: Path | None = None) -> BackupDestination:
    """Open a destination given as a path or as ``s3://BUCKET/PREFIX[?at=TIME]``. Raises `ConfigError`."""
    if is_s3(text):
        text, in_past, time = text.partition("?at=")
        try:
            at = datetime.fromisoformat(time).astimezone(UTC) if in_past else None
        except ValueError:
            raise ConfigError(f"{time!r} is not a time", hint="write it like ?at=2026-12-23T06:00Z") from None
        return BucketDestination(find_account(credentials), parse_path(text), at)
    if "://" in text:
        instead = "use `plasma backup job run` or `plasma vm backup`, or give the destination's path"
        hint = instead if text.startswith("cluster://") else "mount it as a directory"
        raise ConfigError(f"{text!r} is neither a directory nor s3://BUCKET/PREFIX", hint=hint)
    return FolderDestination(Path(expand_path(text)))


class FolderDestination:
    """A backup destination in a local or shared folder."""

    def __init__(self, path: Path) -> None:
        self._folder = Folder(path)

    def __str__(self) -> str:
        return str(self._folder.path)

    def below(self, name: str) -> BackupDestination:
        return FolderDestination(self._folder.path / name)

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        backups = await asyncio.to_thread(self._folder.backups, strict=strict)
        return await with_damage(FolderBlobs(self._folder.path), backups)

    async def prepare(self, client: Client, machine: str) -> None:
        await claim_folder(client, machine, self._folder.path)

    @contextlib.asynccontextmanager
    async def blobs(self) -> AsyncIterator[Blobs]:
        yield FolderBlobs(self._folder.path)

    @contextlib.asynccontextmanager
    async def taking(self, client: Client, kind: str, now_ns: int) -> AsyncIterator[tuple[str, Path]]:
        with self._folder.taking():
            name, draft = self._folder.draft(now_ns, kind)
            try:
                yield name, draft
            finally:
                with contextlib.suppress(OSError):  # A draft that did not fit would keep the disk full.
                    draft.unlink()

    async def finish(self, backup: Backup, draft: Path) -> None:
        await asyncio.to_thread(self._folder.finish, backup, draft)

    async def describe(self, backup: Backup, stored: bytes | None = None) -> None:
        self._folder.describe(backup, stored)

    async def remove(self, backup: Backup) -> None:
        self._folder.remove(backup)

    async def protect(self, backup: Backup) -> None:
        """Do nothing: a folder has no locks."""

    @contextlib.asynccontextmanager
    async def opened(self, backup: Backup) -> AsyncIterator[Path]:
        yield self._folder.data(backup)


class BucketDestination:
    """A backup destination in S3. Its lock is kept in the store, because not every S3 has conditional writes."""

    def __init__(self, account: S3Account, path: S3Path, at: datetime | None = None) -> None:
        self._at = at
        self._account = account
        self._path = path

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[tuple[S3Client, S3Path]]:
        """Yield a client and the prefix, for the requests that only S3 has."""
        async with S3Client(self._account) as s3:
            yield s3, self._path

    def __str__(self) -> str:
        return str(self._path).rstrip("/")

    def below(self, name: str) -> BackupDestination:
        return BucketDestination(self._account, self._path.below(name), self._at)

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        backups = []
        async with self.blobs() as blobs:
            for name in await blobs.names(""):
                is_metadata = name.endswith(".json") and NAME.fullmatch(name[:-5])
                if is_metadata and (data := await blobs.read(name)) is not None:
                    backups.append(decode_backup(data, f"{self}/{name}", strict=strict))
            return await with_damage(blobs, sorted(filter(None, backups), key=lambda each: each.taken_ns, reverse=True))

    async def prepare(self, client: Client, machine: str) -> None:
        """Refuse a view of the past. A bucket is never created, so a missing one is an error already."""
        if self._at is not None:
            raise ConfigError(READ_ONLY)

    @contextlib.asynccontextmanager
    async def blobs(self) -> AsyncIterator[BucketBlobs]:
        async with S3Client(self._account) as s3:
            yield BucketBlobs(s3, self._path) if self._at is None else PastBlobs(s3, self._path, self._at)

    @contextlib.asynccontextmanager
    async def taking(self, client: Client, kind: str, now_ns: int) -> AsyncIterator[tuple[str, Path]]:
        try:
            async with client.lock(_LOCKS + str(self).replace("/", "|"), ttl_s=60, timeout=1.0):
                taken, second = {each.name for each in await self.backups()}, now_ns // 10**9
                async with self.blobs() as blobs:  # a pruned backup's chunks may still be in use
                    taken.update(await blobs.names("chunks", folders=True))
                while name_at(kind, second) in taken:
                    second += 1
                with tempfile.TemporaryDirectory(prefix="plasma-backup-") as scratch:
                    yield name_at(kind, second), Path(scratch) / "draft"
        except LockHeld:
            raise Busy(f"another backup to {self} is in progress", hint="wait for it to finish") from None

    async def finish(self, backup: Backup, draft: Path) -> None:
        async with S3Client(self._account) as s3:
            await s3.upload_file(self._path.below(f"{backup.name}.backup"), draft)
        await asyncio.to_thread(draft.unlink)
        await self.describe(backup)

    async def describe(self, backup: Backup, stored: bytes | None = None) -> None:
        async with self.blobs() as blobs:
            await blobs.write(f"{backup.name}.json", rewrite(stored, backup))

    async def remove(self, backup: Backup) -> None:
        async with self.blobs() as blobs:
            for ending in (".json", ".backup"):
                await blobs.delete(backup.name + ending)

    async def protect(self, backup: Backup) -> None:
        async with S3Client(self._account) as s3:
            await extend_locks(s3, self._path, backup.name)

    @contextlib.asynccontextmanager
    async def opened(self, backup: Backup) -> AsyncIterator[Path]:
        with tempfile.TemporaryDirectory(prefix="plasma-backup-") as scratch:
            file = Path(scratch) / f"{backup.name}.backup"
            async with self.blobs() as blobs:
                await blobs.download(file.name, file)
            yield file


async def stored_sources(top: BackupDestination) -> list[str]:
    """Return the names of the sources that may have backups at a destination, beginning with the store."""
    sources = ["", "election"]
    async with top.blobs() as blobs:
        for kind in ("machines", "vms", "objects", "buckets", "metrics", "images"):
            sources += [f"{kind}/{name}" for name in await blobs.names(kind, folders=True)]
    return sources
