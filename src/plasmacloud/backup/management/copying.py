"""Copies the verified backups of one destination to another, which has its own retention.

Nothing at the origin can delete or spoil a backup that has arrived. The copy never mirrors a deletion, never
replaces a file of a backup that it has, and expires backups by its own clock (`copy_retention`). `origin` checks all
input. A backup is committed last, as in `creation`, so an interrupted run leaves only chunks that the next one reuses.
"""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import Blobs, DeleteRefused
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.damage import read_doubts
from plasmacloud.backup.chunks.manifest import LAYOUT, VERSIONS_LAYOUT
from plasmacloud.backup.destinations import BackupDestination, BucketDestination, open_destination, stored_sources
from plasmacloud.backup.folder import private
from plasmacloud.backup.management.copy_lock import with_locked_copy
from plasmacloud.backup.management.copy_retention import (
    ARRIVALS,
    RULES,
    CopyRetention,
    find_expired_copies,
    read_arrivals,
    read_copy_retention,
)
from plasmacloud.backup.management.origin import Origin, open_origin
from plasmacloud.backup.mounts import check_mounted
from plasmacloud.backup.ownership import read_owner
from plasmacloud.backup.pruning import remove_backups
from plasmacloud.backup.records import NAME, Backup
from plasmacloud.backup.share_calls import ShareHung, on_share
from plasmacloud.base.errors import ConfigError, PlasmaError, StorageError, reported_as
from plasmacloud.base.tasks import run_overlapped

_CHUNKS_AT_ONCE = 4
_FIRST = "/clusters/first"


class CopyResult(msgspec.Struct, kw_only=True):
    """The outcome of a run. ``unverified`` counts the backups that were left out until they pass a test restore."""

    copied: int = 0
    expired: int = 0
    unverified: int = 0
    read_bytes: int = 0
    problems: list[str] = []


async def open_cluster_backups(text: str, credentials: Path | None) -> BackupDestination:
    """Work like `ownership.open_for_reading` without a cluster, but read only through an `Origin`."""
    path, separator, moment = text.partition("?at=")
    place = open_destination(path.rstrip("/").removesuffix(_FIRST) + separator + moment, credentials)
    async with open_origin(place) as origin:
        further = [] if path.rstrip("/").endswith(_FIRST) else await origin.further_clusters()
    if further:
        choices = ", ".join(f"{place}/clusters/{each}" for each in ("first", *further))
        raise ConfigError(f"{place} has the backups of {len(further) + 1} clusters", hint=f"name one of: {choices}")
    return place


async def copy_backups(
    home: BackupDestination,
    target: BackupDestination,
    rules: CopyRetention,
    *,
    bytes_per_s: int = 0,
    repair: bool = False,
    progress: Callable[[str, int], object] = lambda _source, _read_bytes: None,
) -> CopyResult:
    """Copy the new backups of all sources, and delete the expired copies. Raises `PlasmaError`.

    The problem of one backup does not stop the others. With ``repair``, the chunks that a verification of the copy has
    found damaged are fetched again.
    """

    async def copy(draft: Path) -> None:
        await _claim(target, owner, rules)
        for source in dict.fromkeys([*sources, *await stored_sources(target)]):
            try:
                await _SourceCopy(origin, source, target, result, progress).run(rules, draft, repair=repair)
            except PlasmaError as error:
                _note_problem(result, source, error)

    if not isinstance(target, BucketDestination):  # `_check_claim` refuses a bucket that is the origin itself.
        await on_share(Path(str(target)), lambda: _check_folder(home, target))
    result = CopyResult()
    async with open_origin(home, bytes_per_s) as origin:
        sources, owner = await origin.sources(result.problems.append), await origin.owner()
        if not sources[2:] and not await origin.backup_names(""):
            raise StorageError(f"there are no backups in {home}", hint="check whether it is mounted, or was wiped")
        await _check_claim(target, owner)
        await with_locked_copy(target, copy)
        result.read_bytes = origin.read_bytes
    return result


def _note_problem(result: CopyResult, source: str, error: PlasmaError) -> None:
    """Record a problem. A hung share ends the run instead, because every further source would wait for it too."""
    if isinstance(error, ShareHung):
        raise error
    result.problems.append(f"{source or 'store'}: {error}")


def _check_folder(home: BackupDestination, target: BackupDestination) -> None:
    copy = Path(os.path.realpath(str(target)))
    if not isinstance(home, BucketDestination) and copy.is_relative_to(os.path.realpath(str(home))):
        raise ConfigError(f"the copy {target} would be inside {home}", hint="choose a place beyond the cluster's reach")
    check_mounted(copy)


async def _check_claim(target: BackupDestination, owner: str) -> None:
    """Refuse a target whose backups are not a copy of this cluster's, because the copy's rules would delete them."""
    known = await read_owner(target)
    if await read_copy_retention(target) is None:
        if known or await target.backups() or (await stored_sources(target))[2:]:
            raise ConfigError(f"{target} has backups, and is not a copy", hint="choose an empty directory or prefix")
    elif known and owner and known != owner:
        raise ConfigError(f"{target} is the copy of another cluster", hint="give each cluster a copy of its own")


async def _claim(target: BackupDestination, owner: str, rules: CopyRetention) -> None:
    async with target.blobs() as blobs:
        if await read_copy_retention(target) != rules:
            await blobs.write(RULES, msgspec.json.encode(rules))
        if owner and await blobs.read("owner") is None:
            await blobs.write("owner", owner.encode())


class _SourceCopy:
    """Brings one source of a copy up to date. The caller has locked the copy's top level."""

    def __init__(
        self,
        origin: Origin,
        source: str,
        top: BackupDestination,
        result: CopyResult,
        progress: Callable[[str, int], object],
    ) -> None:
        self._origin, self._source, self._place = origin, source, top.below(source)
        self._result, self._progress = result, progress
        self._present = ChunkSet()
        """The chunks that are known to be durable in the copy."""

    async def run(self, rules: CopyRetention, draft: Path, *, repair: bool) -> None:
        offered, arrivals = await self._origin.backup_names(self._source), await read_arrivals(self._place)
        async with contextlib.AsyncExitStack() as stack:
            blobs = await stack.enter_async_context(self._place.blobs())
            if not offered and not await blobs.names("") and not await blobs.names("refs"):
                return
            if self._source:
                await stack.enter_async_context(self._place.taking(None, "store", time.time_ns()))
            await self._expire(arrivals, rules)  # This comes first, because it may free a full drive.
            held = {name[:-5] for name in await blobs.names("") if name.endswith(".json") and NAME.fullmatch(name[:-5])}
            # The entry of a deleted backup stays while the origin has that backup, so that it is not copied again.
            current = {name: arrivals.get(name, time.time_ns()) for name in sorted(held)}
            current |= {name: arrivals[name] for name in (offered or arrivals) if name in arrivals}
            if current != arrivals:
                await blobs.write(ARRIVALS, msgspec.json.encode(current))
            wanted, backups = [name for name in offered if name not in current], await self._place.backups()
            for newest in backups[:1] if wanted else ():
                self._present = await references.read_list(blobs, newest.name) or ChunkSet()
            failed = [name for name in wanted if not await self._try_copy(blobs, name, draft, current)]
            committed = {each.name for each in await self._place.backups() if each.layout}
            await references.remove_unfinished(blobs, committed, failed)
            if repair and backups:
                await self._fetch(blobs, sorted(await read_doubts(blobs)), sealed=backups[0].sealed)

    async def _expire(self, arrivals: dict[str, int], rules: CopyRetention) -> None:
        expired = find_expired_copies(await self._place.backups(), arrivals, rules, time.time_ns())
        try:
            with contextlib.suppress(DeleteRefused):  # An append-only copy is pruned by a run with other credentials.
                self._result.expired += await remove_backups(self._place, expired)
        except PlasmaError as error:
            _note_problem(self._result, self._source, error)

    async def _try_copy(self, blobs: Blobs, name: str, draft: Path, arrivals: dict[str, int]) -> bool:
        """Copy a backup, and return False if it has failed."""
        try:
            if (backup := await self._origin.metadata(self._source, name)) is None:
                return True
            if not (backup.proven or backup.partial):
                self._result.unverified += 1
                return True
            if backup.layout:
                await self._copy_chunks(blobs, backup)
            await self._download(backup, draft)
            await self._place.finish(backup, draft)
            self._result.copied += 1
            arrivals[name] = time.time_ns()
            await blobs.write(ARRIVALS, msgspec.json.encode(arrivals))
            if backup.layout:
                await self._place.protect(backup)
        except ShareHung:
            raise
        except PlasmaError as error:
            with contextlib.suppress(OSError):
                await on_share(draft.parent, draft.unlink)
            if name not in await self._origin.backup_names(self._source):
                return True  # The origin has pruned it meanwhile.
            self._result.problems.append(f"{self._source or 'store'}: {name}: {error}")
            return False
        return True

    async def _copy_chunks(self, blobs: Blobs, backup: Backup) -> None:
        needed = await self._origin.chunk_list(self._source, backup.name)
        await references.begin(blobs, backup.name)
        is_plain_list = backup.layout in (LAYOUT, VERSIONS_LAYOUT) and len(needed) < 1 << 22  # as `references.record`
        await references.write_list(blobs, backup.name, list(needed) if is_plain_list else needed.encode())
        missing = needed - self._present
        for folder in (folders := sorted(missing.backups)):
            files = await blobs.names(f"chunks/{folder}")
            missing = missing - (f"{folder}/{number}" for number in files)
            for draft in (each for each in files if each.endswith(".tmp")):  # A killed run has left it.
                await blobs.delete(f"chunks/{folder}/{draft}")
        if damaged := [each for each in await self._origin.damaged(self._source) if each in missing]:
            raise StorageError(f"the chunk {min(damaged)!a} is damaged at the origin")
        await self._fetch(blobs, missing, sealed=backup.sealed)
        for folder in folders:
            await blobs.sync(f"chunks/{folder}")
        self._present = self._present | needed

    async def _fetch(self, blobs: Blobs, chunks: Iterable[str], *, sealed: bool) -> None:
        async def fetch(name: str) -> None:
            await blobs.write(f"chunks/{name}", await self._origin.chunk(self._source, name, sealed=sealed))
            self._progress(self._source or "store", self._origin.read_bytes)

        await run_overlapped(map(fetch, chunks), _CHUNKS_AT_ONCE)

    async def _download(self, backup: Backup, draft: Path) -> None:
        def write(mode: str, piece: bytes) -> None:
            with reported_as(StorageError, f"cannot write {draft}"), open(draft, mode, opener=private) as file:
                file.write(piece)

        await on_share(draft.parent, functools.partial(write, "wb", b""))
        async for piece in self._origin.data(self._source, backup):
            await on_share(draft.parent, functools.partial(write, "ab", piece), len(piece))
            self._progress(self._source or "store", self._origin.read_bytes)
