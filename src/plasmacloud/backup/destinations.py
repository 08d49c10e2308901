"""Backup destinations: a folder, or a prefix in any S3 bucket. Both use the same file names."""

import asyncio
import contextlib
import socket
import tempfile
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol, TypeVar

from plasmacloud.backup.chunks.blobs import Blobs, BucketBlobs, FolderBlobs
from plasmacloud.backup.chunks.damage import with_damage
from plasmacloud.backup.chunks.object_locks import extend_locks
from plasmacloud.backup.chunks.past_blobs import READ_ONLY, PastBlobs
from plasmacloud.backup.chunks.summaries import summarize
from plasmacloud.backup.folder import Busy, Folder, decode_backup
from plasmacloud.backup.mounts import claim_folder
from plasmacloud.backup.records import NAME, Backup, name_at
from plasmacloud.backup.share_calls import ShareHung, on_share
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.base.files.text_file import expand_path
from plasmacloud.client import Client
from plasmacloud.client.errors import LockHeld, RequestRefused
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path, find_account, is_s3, parse_path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.control.record_rewrite import rewrite

_LOCKS = store_keys.BACKUP + "locks/"
_LOCK_TTL_S = 60

T = TypeVar("T")


class BackupDestination(Protocol):
    """A location that stores backups. All methods raise `PlasmaError`."""

    is_metered: bool
    """Whether downloads may cost money."""

    def beside(self, name: str) -> "BackupDestination":
        """Return the location of another source of the same kind."""

    def below(self, name: str) -> "BackupDestination":
        """Return the sub-location for one backup source. The store's backups are at the top level."""

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        """List the backups, newest first. Corrupt metadata is skipped, or with ``strict`` is an error."""

    async def prepare(self, client: Client, machine: str) -> None:
        """Check that this top-level destination is the one that the machine used before, or set up a new one."""

    def blobs(self) -> contextlib.AbstractAsyncContextManager[Blobs]:
        """Yield access to the other files at this location."""

    def taking(
        self, client: Client | None, kind: str, now_ns: int
    ) -> contextlib.AbstractAsyncContextManager[tuple[str, Path]]:
        """Lock the destination, and yield the name and draft file of a new backup. Raises `Busy` if it is locked.

        Without a ``client``, the caller must exclude other machines, as `with_locked_copy` does.
        """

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

    is_metered = False

    def __init__(self, path: Path) -> None:
        self._folder = Folder(path)

    async def _call(self, work: Callable[[], T], size_bytes: int = 0) -> T:
        return await on_share(self._folder.path, work, size_bytes)

    def beside(self, name: str) -> BackupDestination:
        return FolderDestination(self._folder.path.parent / name)

    def __str__(self) -> str:
        return str(self._folder.path)

    def below(self, name: str) -> BackupDestination:
        return FolderDestination(self._folder.path / name)

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        backups = await self._call(lambda: self._folder.backups(strict=strict))
        return await with_damage(FolderBlobs(self._folder.path), backups)

    async def prepare(self, client: Client, machine: str) -> None:
        await claim_folder(client, machine, self._folder.path)

    @contextlib.asynccontextmanager
    async def blobs(self) -> AsyncIterator[Blobs]:
        yield FolderBlobs(self._folder.path)

    @contextlib.asynccontextmanager
    async def taking(self, client: Client | None, kind: str, now_ns: int) -> AsyncIterator[tuple[str, Path]]:
        def unlock() -> None:
            for each in drafts:
                with contextlib.suppress(OSError):  # A draft that did not fit would keep the disk full.
                    each.unlink()
            held.__exit__(None, None, None)

        folder, held, drafts = self._folder, self._folder.taking(), list[Path]()
        is_locked = await self._call(held.__enter__)
        async with contextlib.AsyncExitStack() as stack:
            try:
                await self._exclude_other_machines(client, stack, is_locked=is_locked)
                await self._call(folder.remove_drafts)
                name, draft = await self._call(lambda: folder.draft(now_ns, kind))
                drafts.append(draft)
                yield name, draft
            finally:
                with contextlib.suppress(ShareHung):
                    await on_share(folder.path, unlock, is_cleanup=True)

    async def _exclude_other_machines(
        self, client: Client | None, stack: contextlib.AsyncExitStack, *, is_locked: bool
    ) -> None:
        """Take the folder's lock in the store too. In a full store, the share's must do."""
        if client is None:
            return
        name, machine = await self._call(self._folder.identity), socket.gethostname().encode()
        with contextlib.suppress(RequestRefused):
            # On this machine, the folder's own lock shows that an earlier holder has ended.
            holder = await client.lock(_lock_key(name)).holder() if is_locked else None
            if holder is not None and holder.value == machine:
                await client.delete(holder.key)
            await stack.enter_async_context(_store_lock(client, name, self, machine))
            return
        if not is_locked:
            raise ConfigError(f"{self} does not support locks", hint="mount it with local locks, such as NFS's nolock")

    async def finish(self, backup: Backup, draft: Path) -> None:
        await self._call(lambda: self._folder.finish(backup, draft), 0 if backup.layout else backup.size_bytes)

    async def describe(self, backup: Backup, stored: bytes | None = None) -> None:
        await self._call(lambda: self._folder.describe(backup, stored))

    async def remove(self, backup: Backup) -> None:
        await self._call(lambda: self._folder.remove(backup))

    async def protect(self, backup: Backup) -> None:
        """Do nothing: a folder has no locks."""

    @contextlib.asynccontextmanager
    async def opened(self, backup: Backup) -> AsyncIterator[Path]:
        yield self._folder.data(backup)


class BucketDestination:
    """A backup destination in S3. Its lock is kept in the store, because not every S3 has conditional writes."""

    is_metered = True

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

    def beside(self, name: str) -> BackupDestination:
        parent = S3Path(self._path.bucket, self._path.key.rstrip("/").rpartition("/")[0])
        return BucketDestination(self._account, parent.below(name), self._at)

    async def backups(self, *, strict: bool = False) -> list[Backup]:
        async with self.blobs() as blobs:
            if strict:  # A check must read the files themselves, and not their copies.
                files = {name: await blobs.read(name) for name in filter(_is_metadata, await blobs.names(""))}
            else:
                files = {**await blobs.read_all("", _is_metadata)}
            backups = [
                decode_backup(it, f"{self}/{name}", strict=strict) for name, it in files.items() if it is not None
            ]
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
    async def taking(self, client: Client | None, kind: str, now_ns: int) -> AsyncIterator[tuple[str, Path]]:
        async with contextlib.nullcontext() if client is None else _store_lock(client, str(self), self):
            taken, second = {each.name for each in await self.backups()}, now_ns // 10**9
            async with self.blobs() as blobs:  # a pruned backup's chunks may still be in use
                taken.update(await blobs.names("chunks", folders=True))
            while name_at(kind, second) in taken:
                second += 1
            with tempfile.TemporaryDirectory(prefix="plasma-backup-", dir=scratch_root()) as scratch:
                yield name_at(kind, second), Path(scratch) / "draft"
            async with S3Client(self._account) as s3:
                for folder, wanted in (("", _is_metadata), ("refs", NAME.fullmatch)) if self._at is None else ():
                    with contextlib.suppress(S3Failed):  # An outdated summary only costs requests.
                        await summarize(s3, self._path.below(folder), wanted)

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
        with tempfile.TemporaryDirectory(prefix="plasma-backup-", dir=scratch_root()) as scratch:
            file = Path(scratch) / f"{backup.name}.backup"
            async with self.blobs() as blobs:
                await blobs.download(file.name, file)
            yield file


def _is_metadata(name: str) -> bool:
    return name.endswith(".json") and NAME.fullmatch(name.removesuffix(".json")) is not None


def _lock_key(name: str) -> str:
    return _LOCKS + name.replace("/", "|")


@contextlib.asynccontextmanager
async def _store_lock(client: Client, name: str, place: BackupDestination, holder: bytes = b"") -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(client.lock(_lock_key(name), ttl_s=_LOCK_TTL_S, value=holder, timeout=1.0))
        except LockHeld:
            raise Busy(f"another backup to {place} is in progress", hint="wait for it to finish") from None
        yield


async def stored_sources(top: BackupDestination) -> list[str]:
    """Return the names of the sources that may have backups at a destination, beginning with the store."""
    sources = ["", "election"]
    async with top.blobs() as blobs:
        for kind in ("machines", "vms", "objects", "buckets", "metrics", "images"):
            sources += [f"{kind}/{name}" for name in await blobs.names(kind, folders=True)]
    return sources
