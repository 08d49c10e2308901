"""Verifies stored backups and records the results: a new backup by a test restore, and old ones by rereading them."""

import functools
import time
from collections.abc import AsyncIterator, Callable, MutableSet, Sequence, Set
from typing import Final

from msgspec.structs import replace

from plasmacloud.backup.chunks import loans, references
from plasmacloud.backup.chunks.blobs import is_read_error
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.damage import read_doubts, record_damage
from plasmacloud.backup.chunks.manifest import PAGED_LAYOUTS, VERIFY_EVERY_NS
from plasmacloud.backup.chunks.names import as_borrowed, by_lender
from plasmacloud.backup.chunks.pages import has_turn
from plasmacloud.backup.chunks.reader import ChunkReader, ChunkUnreadable
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.encryption import OtherKey
from plasmacloud.backup.reading import (
    BackupDamaged,
    confirm_key,
    fetched,
    open_chunks,
    update_metadata,
    verify_checksum,
)
from plasmacloud.backup.records import Backup, Trial, name_at
from plasmacloud.backup.sources import ChunkedSource, FileVerifier, Source, StoreSource
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.client import Client

OTHER_KEY: Final = "not checked beyond its checksum, because it needs another key"
"""The result for a backup that the given key does not open, and that shows no damage without its key."""
_DAY_NS: Final = 86400 * 10**9
_SCRUB_EVERY_NS: Final = 30 * _DAY_NS
_FIRST_BORROWERS: Final = 2


async def verify_backup(
    place: BackupDestination,
    subject: Source,
    backup: Backup,
    key: bytes | None,
    client: Client | None = None,
    *,
    is_routine: bool = False,
) -> Backup:
    """Verify a stored backup by a test restore, and record the result. Raises `PlasmaError`.

    Chunks that an incremental backup shares with earlier ones are read again only once a week, or once a month at a
    metered destination. There, a check that ``is_routine`` also leaves out what was read for other backups within the
    month. If a repeated check fails without finding damage, for example in an outage, the earlier result stays, so
    that it is not pruned. A read error is never recorded as a result.
    """
    began_s, problem, read_all_ns = time.monotonic(), "", 0
    try:
        if backup.layout:
            assert isinstance(subject, ChunkedSource)
            every_ns = _SCRUB_EVERY_NS if place.is_metered else VERIFY_EVERY_NS
            recent = 0 <= time.time_ns() - backup.read_all_ns < every_ns
            async with open_chunks(place, backup, key, subject.below) as reader:
                used, now_ns = reader.manifest.used, time.time_ns()
                shared = used - used.stored_by({backup.name, *reader.manifest.attempts}) if recent else ChunkSet()
                is_due = functools.partial(has_turn, backup.read_all_ns, now_ns, every_ns)
                fresh = ChunkSet()
                if is_routine and place.is_metered:
                    fresh = await _read_by_relatives(place, used) | _recently_stored(backup, reader, now_ns)
                backup = await _check_chunks(place, backup, reader, shared, is_due if recent else _never, fresh)
                if not reader.damaged:
                    read_all_ns = backup.read_all_ns if recent and backup.layout not in PAGED_LAYOUTS else now_ns
                    if client is not None:
                        reader.accept_bad_ranges()  # The backup is already marked as incomplete.
                        await subject.try_use(client, reader)
        else:
            assert isinstance(subject, FileVerifier)
            async with fetched(place, backup, key) as file:
                await subject.try_restore(backup, file)
    except (PlasmaError, OSError) as error:
        problem = str(error) or repr(error)
        if isinstance(error, ChunkUnreadable) or is_read_error(error):
            hint = "the backup may be intact; check this machine's mount, or verify it on another machine"
            raise StorageError(f"{backup.name} could not be verified: {problem}", hint=hint) from error
        is_repeated = backup.trial is not None and (backup.layout or not backup.trial.problem)
        if is_repeated and not read_all_ns and not isinstance(error, BackupDamaged):
            raise StorageError(f"{backup.name} could not be verified again: {problem}") from error
    trial = Trial(at_ns=time.time_ns(), took_s=round(time.monotonic() - began_s, 1), problem=problem)
    await update_metadata(place, verified := replace(backup, trial=trial, read_all_ns=read_all_ns))
    return verified


def _never(_region: int) -> bool:
    return False


def _recently_stored(backup: Backup, reader: ChunkReader, now_ns: int) -> ChunkSet:
    """Return the chunks that earlier backups of the last month have stored, if they have read them back."""
    used, since = reader.manifest.used, name_at(backup.name.partition("-")[0], (now_ns - _SCRUB_EVERY_NS) // 10**9)
    folders = {each for each in used.backups if each > since} if backup.read_all_ns else set()
    return used.stored_by(folders - {backup.name, *reader.manifest.attempts})


async def _read_in_turn(place: BackupDestination) -> ChunkSet:
    """Return the chunks of a source's verified backups of the last month, which these backups read back in turn."""
    since_ns, chunks = time.time_ns() - _SCRUB_EVERY_NS, ChunkSet()
    if recent := [each.name for each in await place.backups() if each.proven and each.taken_ns > since_ns]:
        async with place.blobs() as blobs:
            lists = await references.read_lists(blobs)
        for name in recent:
            chunks = chunks | (lists.get(name) or ())
    return chunks


async def _read_by_relatives(place: BackupDestination, used: ChunkSet) -> ChunkSet:
    """Return the borrowed chunks that another VM reads back: their lender, or a borrower with an earlier name."""
    covered = ChunkSet()
    async with place.blobs() as blobs:
        for lender, chunks in by_lender(used).items():
            left = as_borrowed(chunks, lender)
            earlier = [each for each in await loans.borrowers(blobs, lender) if each < blobs.name]
            for relative in (lender, *earlier[:_FIRST_BORROWERS]):
                if left and relative != blobs.name:
                    left = left - as_borrowed(await _read_in_turn(place.beside(relative)), relative)
            covered = covered | as_borrowed(chunks, lender) - left
    return covered


def due_for_scrub(backups: Sequence[Backup], now_ns: int) -> list[Backup]:
    """Return the backups to reread, among those that have passed a test restore.

    A backup is due a month after it was last read. Incremental ones share chunks, so they are all read together.
    """

    def is_due(backup: Backup) -> bool:
        return backup.trial is not None and now_ns - max(backup.trial.at_ns, backup.other_key_ns) > _SCRUB_EVERY_NS

    passed = [each for each in backups if each.proven or each.partial]
    return [each for each in passed if each.layout or is_due(each)] if any(map(is_due, passed)) else []


async def scrub_backup(
    place: BackupDestination,
    source: str,
    backup: Backup,
    key: bytes | None,
    intact: MutableSet[str],
    *,
    is_routine: bool = True,
) -> Backup:
    """Reread a backup that has had a test restore, and record any damage.

    ``intact`` collects the chunks that were read, so that the source's next backups do not read them again. An outage
    or a wrong key says nothing about the backup, so it raises `PlasmaError` and is not recorded. At a metered
    destination, a scrub that ``is_routine`` leaves out the chunks that the backups of the last month read back.
    """
    assert backup.trial is not None
    trial = replace(backup.trial, at_ns=time.time_ns())
    try:
        if backup.layout:
            async with open_chunks(place, backup, key, source) as reader:
                fresh = ChunkSet()
                if is_routine and place.is_metered:
                    fresh = await _read_in_turn(place) | await _read_by_relatives(place, reader.manifest.used)
                backup = await _check_chunks(place, backup, reader, intact, fresh=fresh)
                intact |= reader.intact
        else:
            async with fetched(place, backup, key):
                pass
    except BackupDamaged as error:
        return replace(backup, trial=replace(trial, problem=str(error)))
    await update_metadata(place, scrubbed := replace(backup, trial=trial))
    return scrubbed


async def check_source(
    client: Client | None, place: BackupDestination, subject: Source, key: bytes | None
) -> AsyncIterator[tuple[str, str]]:
    """Read back all backups of a source, and yield the name of each with its problem or an empty string.

    The newest backup of the store, and backups that have not passed a test restore, get one. A failed boot check
    stands, because only booting can refute it. The key must open the newest backup of the store, while any other may
    yield `OTHER_KEY`.
    """
    backups, intact = [], ChunkSet()
    try:
        backups = await place.backups()
        await place.backups(strict=True)
    except PlasmaError as error:
        yield "metadata", str(error)
    for backup in backups:
        is_tested = backup.trial is not None and (not backup.trial.problem or backup.read_all_ns)
        is_newest_store = backup is backups[0] and isinstance(subject, StoreSource)
        try:
            if is_tested:
                result = await scrub_backup(
                    place, subject.below, backup, key if backup.sealed else None, intact, is_routine=False
                )
                if result.proven and backup is backups[0] and isinstance(subject, StoreSource):
                    # The same bytes have passed before, so a failure is reported, but not held against the backup.
                    async with fetched(place, backup, key) as file:
                        await subject.try_restore(backup, file)
            else:
                own_key = key if backup.sealed or is_newest_store else None
                await confirm_key(place, backup, own_key)
                result = await verify_backup(place, subject, replace(backup, read_all_ns=0), own_key, client)
        except OtherKey as error:
            yield backup.name, f"not checked: {error}" if is_newest_store else await _check_without_key(place, backup)
        except (PlasmaError, OSError) as error:
            yield backup.name, f"not checked: {error}"
        else:
            yield backup.name, result.problem and f"cannot be restored: {result.problem}"


async def _check_without_key(place: BackupDestination, backup: Backup) -> str:
    """Return the damage that shows without a backup's key, or `OTHER_KEY`."""
    try:
        await verify_checksum(place, backup)
        async with place.blobs() as blobs:
            missing = await references.read_list(blobs, backup.name) or ChunkSet()
            for folder in missing.backups:
                missing -= {f"{folder}/{number}" for number in await blobs.names(f"chunks/{folder}")}
    except (PlasmaError, OSError) as error:
        return f"{'cannot be restored' if isinstance(error, BackupDamaged) else 'not checked'}: {error}"
    problem = f"the chunk {min(missing)} is missing" if missing else backup.problem
    return f"cannot be restored: {problem}" if problem else OTHER_KEY


async def _check_chunks(
    place: BackupDestination,
    backup: Backup,
    reader: ChunkReader,
    trusted: Set[str],
    is_due: Callable[[int], bool] = _never,
    fresh: Set[str] = frozenset(),
) -> Backup:
    async with place.blobs() as blobs:
        doubtful = await read_doubts(blobs)
        await reader.verify(trusted - doubtful, is_due, fresh - doubtful)
        await record_damage(blobs, damaged=reader.damaged.keys(), unreadable=reader.unreadable, cleared=reader.intact)
        if reader.unreadable:
            raise ChunkUnreadable(reader.damaged[min(reader.unreadable)])
        if await references.read_list(blobs, backup.name) is None and await blobs.read(f"{backup.name}.json"):
            await references.record(blobs, backup.name, reader.manifest)
    return replace(backup, damaged_chunks=len(reader.damaged), volumes=reader.manifest.volumes)
