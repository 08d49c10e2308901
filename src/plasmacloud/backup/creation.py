"""Create a backup: store it at its destination, verify it by a test restore, and prune old ones."""

import asyncio
import contextlib
import functools
import hashlib
import io
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import msgspec

from plasmacloud import __version__
from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import DeleteRefused
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.damage import find_unusable, record_damage
from plasmacloud.backup.chunks.loans import LoansUnknown
from plasmacloud.backup.chunks.manifest import BORROWING_LAYOUT, CHUNK_BYTES, PAGED_LAYOUTS, Manifest, encode_manifest
from plasmacloud.backup.chunks.names import by_lender
from plasmacloud.backup.chunks.progress import UNFINISHED_LAYOUT, read_progress
from plasmacloud.backup.chunks.reader import CHUNKS_AT_ONCE
from plasmacloud.backup.chunks.template import Template
from plasmacloud.backup.chunks.writer import ON_REQUEST, ChunkWriter
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.encryption import seal
from plasmacloud.backup.folder import Busy, private
from plasmacloud.backup.integrity import verify_backup
from plasmacloud.backup.inventory import project_created_ns
from plasmacloud.backup.pruning import prune
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import BY_COMMAND, Backup
from plasmacloud.backup.retention import Retention
from plasmacloud.backup.services.own_s3 import is_in_own_storage
from plasmacloud.backup.share_calls import on_share
from plasmacloud.backup.sources import BackupSource, ChunkedSource, Source
from plasmacloud.backup.templates import RelatedSource, find_templates
from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.identity.projects import project_of

_READ_BYTES: Final = 1 << 20
_BASES: Final = 3
"""How many of the newest backups are tried as the base of a new one."""
_NO_BASE: Final = "the previous backup is unreadable, or has another key or format"
_MISSED: Final = "{} of the disk had changed without being listed as changed; earlier backups may lack this data"

log = get_logger("backup")


async def take_backup(
    client: Client,
    place: BackupDestination,
    subject: Source,
    *,
    machine: str,
    key: bytes | None,
    trial: bool,
    keep: int | Retention,
    series: str = BY_COMMAND,
    cluster: str = "",
    run_ns: int = 0,
    reserve_bytes: int = 0,
    progress: Callable[[int], None] = lambda _: None,
    full: bool = False,
    notice: Callable[[str], object] = lambda _: None,
    identity: str | None = None,
    tls: TlsFiles | None = None,
) -> Backup:
    """Take a backup, and prune old ones before and after it. Raises `PlasmaError`.

    ``key`` encrypts the backup. The outcome of the test restore (``trial``) is recorded in the result. ``progress`` is
    called with the number of bytes read from an incremental source. A backup that leaves less than ``reserve_bytes``
    free is discarded. With ``full``, all data of the source is read, and all data of the backup is read back.
    ``notice`` is told at the start why a disk must be read in full. ``identity`` is as for `prune`.
    """

    async def borrow(has_base: bool) -> Mapping[str, Template] | None:
        if not isinstance(subject, RelatedSource) or not (family := await subject.family(client)).name:
            return None
        return await find_templates(client, place, family, key, stack, has_base=has_base)

    taken_ns = time.time_ns()
    project_ns = await project_created_ns(client, project_of(subject.below)) if subject.kind == "vm" else None
    async with place.taking(client, subject.kind, taken_ns) as (name, draft), contextlib.AsyncExitStack() as stack:
        with contextlib.suppress(PlasmaError):  # This frees a full destination. The second prune reports any problem.
            await prune(place, series, keep, client, identity)
        if isinstance(subject, ChunkedSource):
            writing = functools.partial(ChunkWriter, progress=progress, notice=notice)
            facts, spare = await _save_chunks(
                client, place, subject, name, draft, key, writing, borrow, reserve_bytes, series, full=full
            )
        else:
            facts = await _save_file(client, subject, draft, key)
            await _check_reserve(place, reserve_bytes)
        backup = Backup(
            name=name,
            taken_ns=taken_ns,
            machine=machine,
            release=__version__,
            sealed=key is not None,
            series=series,
            cluster=cluster,
            project_created_ns=project_ns,
            run_ns=run_ns or taken_ns,
            **facts,
        )
        await place.finish(backup, draft)
        if await is_in_own_storage(client, tls, place, f"{name}.json"):
            await place.describe(backup := msgspec.structs.replace(backup, in_own_storage=True))
        if backup.layout:
            async with place.blobs() as blobs:
                committed = {each.name for each in (backup, *await place.backups()) if each.layout}
                await references.remove_unfinished(blobs, committed)
                with contextlib.suppress(DeleteRefused, LoansUnknown):
                    await references.delete_chunks(blobs, spare)
        if trial:
            backup = await verify_backup(place, subject, backup, key, client, is_routine=True)
        if backup.layout:
            backup = await _protect(place, backup)
        with contextlib.suppress(DeleteRefused):  # An append-only destination is pruned with other credentials.
            await prune(place, series, keep, client)
    return backup


async def take_recorded_backup(
    client: Client,
    place: BackupDestination,
    subject: Source,
    *,
    progress: Callable[[int], None] = lambda _: None,
    **options: Any,
) -> Backup:
    """Call `take_backup`, and record the backup of a VM as a task that the VM's project can see."""
    if subject.kind != "vm":
        return await take_backup(client, place, subject, progress=progress, **options)
    async with recording(client, "backup", subject.below.removeprefix("vms/")) as task:
        try:
            backup = await take_backup(client, place, subject, progress=task.tee_bytes(progress), **options)
        except Busy:  # Another machine is taking this backup.
            task.discarded = True
            raise
        task.identify(backup.identity)
        task.result = f"took {backup.name}" + (", verified by a test restore" if backup.proven else "")
        task.result += backup.full_read and f"; read all data, because {backup.full_read}"
        if backup.failure:
            task.fail(backup.failure)
    return backup


async def _save_file(client: Client, subject: BackupSource, draft: Path, key: bytes | None) -> dict[str, Any]:
    try:  # stage on the local disk, because the data is not encrypted yet
        with tempfile.NamedTemporaryFile(prefix="plasma-backup-", dir=scratch_root()) as plain:
            facts = await subject.save(client, cast(BinaryIO, plain))
            return facts | await _write_draft(cast(BinaryIO, plain), draft, key)
    except OSError as error:
        raise StorageError(
            f"cannot write to {scratch_root()}: {error.strerror}", hint="set TMPDIR to another directory"
        ) from error


async def _save_chunks(
    client: Client,
    place: BackupDestination,
    subject: ChunkedSource,
    name: str,
    draft: Path,
    key: bytes | None,
    writing: Callable[..., ChunkWriter],
    borrow: Callable[[bool], Awaitable[Mapping[str, Template] | None]],
    reserve_bytes: int,
    series: str,
    *,
    full: bool,
) -> tuple[dict[str, Any], ChunkSet]:
    """Store the chunks and write the manifest to ``draft``. Also return the new chunks that it does not use."""
    earlier = await place.backups()
    committed = {each.name for each in earlier if each.layout}
    # Building on a backup that lacks a disk would store all of that disk again.
    earlier = [each for each in earlier if not each.excluded or each.series == series] or earlier
    base, read_all_ns = await _base(place, earlier[:_BASES], key, subject.below)
    has_sought = base is not None and earlier[0].sought_relatives
    templates = {} if has_sought else await borrow(base is not None)
    async with place.blobs() as blobs:
        resumed = await read_progress(blobs, subject.below, key, after=earlier[0].name if earlier else "")
        await references.remove_unfinished(blobs, committed, resumed.attempts[-1:] if resumed else ())
        await references.begin(blobs, name)
        full_read = ON_REQUEST if full else _NO_BASE if earlier and not (resumed or base) else ""
        known = await find_unusable(blobs)
        writer = writing(blobs, name, key, resumed or base, damaged=known, full_read=full_read)
        writer.templates, unreadable = templates or {}, writer.reader.unreadable
        try:
            manifest = await subject.save_chunks(client, writer)
            await record_damage(blobs, damaged=writer.damaged.keys() - known, unreadable=unreadable)
            await references.record(blobs, name, manifest)
            stored = await _write_draft(io.BytesIO(await asyncio.to_thread(encode_manifest, manifest)), draft, key)
            await _check_reserve(place, reserve_bytes)
            facts = stored | {
                "size_bytes": stored["size_bytes"] + writer.stored_bytes,
                "layout": BORROWING_LAYOUT if by_lender(manifest.used) else manifest.layout,
                "identity": manifest.identity,
                "keys": len(manifest.files),
                "data_bytes": sum(file.size_bytes for file in manifest.files.values()),
                "skipped": manifest.skipped,
                "volumes": manifest.volumes,
                "excluded": manifest.excluded,
                "master_keys": manifest.master_keys,
                "quiesced": manifest.quiesced,
                "incomplete": manifest.incomplete,
                "read_bytes": writer.read_bytes,
                "compared_bytes": writer.compared_bytes,
                "full_read": writer.full_read,
                "warning": _MISSED.format(format_size(writer.missed_bytes)) if writer.missed_bytes else "",
                "sought_relatives": templates is not None,
                "read_all_ns": 0 if full else read_all_ns,
            }
        except BaseException:
            if await writer.abort():  # If the chunks cannot be removed now, the next backup removes them.
                with contextlib.suppress(PlasmaError):
                    free_bytes, state = await blobs.free_bytes(), writer.previous
                    has_space = free_bytes is None or free_bytes > reserve_bytes + CHUNK_BYTES * CHUNKS_AT_ONCE
                    resumable = state.attempts[-1:] if has_space and state.layout == UNFINISHED_LAYOUT else ()
                    await references.remove_unfinished(blobs, committed, resumable)
                    await record_damage(blobs, damaged=writer.damaged.keys() - known, unreadable=unreadable)
            raise
        return facts, writer.written - manifest.used


async def _protect(place: BackupDestination, backup: Backup) -> Backup:
    """Extend the object locks that a backup depends on. Without them it is kept, but it has a `Backup.failure`."""
    try:
        await place.protect(backup)
    except PlasmaError as error:
        backup = msgspec.structs.replace(
            backup, unprotected=f"the locks of its older chunks were not extended: {error}"
        )
        await place.describe(backup)
    return backup


async def _check_reserve(place: BackupDestination, reserve_bytes: int) -> None:
    async with place.blobs() as blobs:
        free_bytes = await blobs.free_bytes()
    if free_bytes is not None and free_bytes < reserve_bytes:
        raise StorageError(
            f"the backup does not fit beside the {format_size(reserve_bytes)} that the store's next backups need",
            hint="enlarge the destination, or leave this source out with `plasma backup exclude`",
        )


async def _base(
    place: BackupDestination, candidates: list[Backup], key: bytes | None, source: str
) -> tuple[Manifest | None, int]:
    """Return the first readable manifest with this format and key, and when its data was last read back."""
    for each in candidates:
        # Releases before the paged layout did not record which chunk is bad.
        is_unknown = each.layout not in PAGED_LAYOUTS and each.failed and not each.partial and not each.read_all_ns
        if each.layout and each.sealed == (key is not None) and not is_unknown:
            try:
                async with open_chunks(place, each, key, source) as reader:
                    return reader.manifest, each.read_all_ns if each.trial else 0
            except StorageError as error:
                log.warning("cannot build on an earlier backup", backup=each.name, reason=str(error))
    return None, 0


async def _write_draft(plain: BinaryIO, draft: Path, key: bytes | None) -> dict[str, Any]:
    size_bytes = plain.seek(0, io.SEEK_END)
    plain.seek(0)
    return await on_share(draft.parent, lambda: _copy(plain, draft, key), 2 * size_bytes)


def _copy(plain: BinaryIO, draft: Path, key: bytes | None) -> dict[str, Any]:
    """Copy ``plain`` to ``draft``, encrypted if there is a key. Return the size and SHA-256 of the copy."""
    with reported_as(StorageError, f"cannot write {draft}"), open(draft, "xb+", opener=private) as output:
        if key is None:
            shutil.copyfileobj(plain, output, _READ_BYTES)
        else:
            seal(plain, output, key)
        size_bytes = output.tell()
        output.seek(0)
        return {"size_bytes": size_bytes, "sha256": hashlib.file_digest(output, "sha256").hexdigest()}
