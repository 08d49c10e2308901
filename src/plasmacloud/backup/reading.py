"""Open a stored backup: check its checksum, and authenticate and decrypt it if there is a key."""

import asyncio
import hashlib
import io
import os
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from plasmacloud.backup.chunks.damage import record_damage
from plasmacloud.backup.chunks.manifest import LAYOUT, PAGED_LAYOUTS, VERSIONS_LAYOUT, decode_manifest
from plasmacloud.backup.chunks.progress import UNFINISHED_LAYOUT
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.encryption import OtherKey, SealBroken, unseal
from plasmacloud.backup.folder import private
from plasmacloud.backup.records import Backup, Trial
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.files.scratch import scratch_root

_READ_BYTES: Final = 1 << 20


class BackupDamaged(StorageError):
    """A backup's data file or manifest is missing or corrupt."""


@asynccontextmanager
async def fetched(place: BackupDestination, backup: Backup, key: bytes | None) -> AsyncIterator[Path]:
    """Fetch a backup's data file into a temporary directory, and yield it. Raises `PlasmaError`."""
    check_key(backup, key)
    with tempfile.TemporaryDirectory(prefix="plasma-backup-", dir=scratch_root()) as scratch:
        target = Path(scratch) / "snapshot"
        with await asyncio.to_thread(lambda: open(target, "xb", opener=private)) as output:
            await _read_file(place, backup, key, output)
        yield target


@asynccontextmanager
async def open_chunks(
    place: BackupDestination, backup: Backup, key: bytes | None, source: str
) -> AsyncIterator[ChunkReader]:
    """Open an incremental backup of ``source``, such as ``vms/web1``, and record any damage. Raises `PlasmaError`."""
    check_key(backup, key)
    if not backup.layout:
        raise StorageError(f"{backup.name} has the format of release 0.2.0", hint="restore it as a new VM instead")
    if backup.layout not in (LAYOUT, VERSIONS_LAYOUT, *PAGED_LAYOUTS):
        raise StorageError(f"{backup.name} was written by a newer release of plasmacloud")
    await _read_file(place, backup, key, plain := io.BytesIO())
    manifest = await asyncio.to_thread(decode_manifest, plain.getvalue())
    if manifest.source != source:
        raise StorageError(f"{backup.name} is a backup of {manifest.source}, not of {source}")
    if manifest.layout == UNFINISHED_LAYOUT:
        raise StorageError(f"{backup.name} is the state of an unfinished backup")
    async with place.blobs() as blobs:
        reader = ChunkReader(blobs, manifest, key)
        try:
            yield reader
        finally:
            if reader.damaged:
                with suppress(PlasmaError):  # A restore needs no write access.
                    await record_damage(blobs, damaged=reader.damaged.keys(), unreadable=reader.unreadable)


async def update_metadata(place: BackupDestination, backup: Backup) -> bool:
    """Replace a backup's metadata. Return False, and write nothing, if it has been pruned in the meantime."""
    async with place.blobs() as blobs:
        stored = await blobs.read(f"{backup.name}.json")
    if stored is not None:
        await place.describe(backup, stored)
    return stored is not None


async def _read_file(place: BackupDestination, backup: Backup, key: bytes | None, output: BinaryIO) -> None:
    try:
        async with place.opened(backup) as source:
            size_bytes = 0 if backup.layout else 2 * backup.size_bytes
            await on_share(source.parent, lambda: _decode(source, backup, key, output), size_bytes)
    except BackupDamaged as error:
        trial = Trial(at_ns=time.time_ns(), took_s=0.0, problem=str(error))
        with suppress(PlasmaError):
            await update_metadata(place, msgspec.structs.replace(backup, trial=trial, read_all_ns=0))
        raise


def check_key(backup: Backup, key: bytes | None) -> None:
    """Raise `StorageError` unless a key is given exactly for an encrypted backup.

    The metadata is not authenticated, so only decryption proves that a holder of the key made the backup.
    """
    if backup.sealed and key is None:
        raise OtherKey(f"{backup.name} is encrypted", hint="pass its key with --key-file")
    if key is not None and not backup.sealed:
        raise StorageError(
            f"{backup.name} is not encrypted, so the key cannot prove who made it",
            hint="name an encrypted backup from `plasma backup list`; if you trust this one, omit --key-file, "
            "and pass --unencrypted if the command has that option",
        )


async def verify_checksum(place: BackupDestination, backup: Backup) -> None:
    """Raise `BackupDamaged` if a backup's data file or manifest has changed. This needs no key."""
    with await asyncio.to_thread(Path(os.devnull).open, "wb") as nowhere:
        await _read_file(place, backup, None, nowhere)


async def confirm_key(place: BackupDestination, backup: Backup, key: bytes | None) -> None:
    """Raise `StorageError` if the key does not fit an intact backup, which is then not the backup's fault."""
    check_key(backup, key)
    try:
        async with fetched(place, backup, key) if key is not None else nullcontext():
            pass
    except SealBroken:
        raise
    except StorageError:
        return


def _decode(source: Path, backup: Backup, key: bytes | None, output: BinaryIO) -> None:
    try:
        with source.open("rb") as data:
            if hashlib.file_digest(data, "sha256").hexdigest() != backup.sha256:
                raise BackupDamaged(
                    f"{source.name} is corrupt: checksum mismatch", hint="choose another from `plasma backup list`"
                )
            data.seek(0)
            if key is not None:
                unseal(data, output, key)
            else:
                shutil.copyfileobj(data, output, _READ_BYTES)
            output.flush()
    except FileNotFoundError:
        raise BackupDamaged(f"{source.name} is missing", hint="choose another from `plasma backup list`") from None
    except OSError as error:
        raise StorageError(f"cannot copy {source}: {error.strerror}") from error
