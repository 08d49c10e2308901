"""Create a backup: build it locally, store it at its destination, then read it back and verify it by a test restore."""

import asyncio
import hashlib
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import BinaryIO, Final, cast

import msgspec

from plasmacloud import __version__
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.encryption import seal, unseal
from plasmacloud.operations.backup.folder import private
from plasmacloud.operations.backup.records import Backup, Trial
from plasmacloud.operations.backup.retention import find_expired
from plasmacloud.operations.backup.sources import BackupSource

_READ_BYTES: Final = 1 << 20

log = get_logger("backup")


async def take_backup(
    client: Client,
    place: BackupDestination,
    subject: BackupSource,
    *,
    machine: str,
    key: bytes | None,
    trial: bool,
    keep: int,
) -> Backup:
    """Take a backup, then prune old ones. Raises `PlasmaError`.

    ``key`` encrypts the backup. The outcome of the test restore (``trial``) is recorded in the result.
    """
    taken_ns = time.time_ns()
    async with place.taking(client, subject.kind, taken_ns) as (name, draft):
        try:  # stage on the local disk, because the data is not encrypted yet
            with tempfile.NamedTemporaryFile(prefix="plasma-backup-") as plain:
                facts = await subject.save(client, cast(BinaryIO, plain))
                plain.flush()
                size_bytes, digest = await asyncio.to_thread(_copy, Path(plain.name), draft, key)
        except OSError as error:
            raise StorageError(
                f"cannot write to {tempfile.gettempdir()}: {error.strerror}", hint="set TMPDIR to another directory"
            ) from error
        backup = Backup(
            name=name,
            taken_ns=taken_ns,
            machine=machine,
            release=__version__,
            size_bytes=size_bytes,
            sha256=digest,
            sealed=key is not None,
            **facts,
        )
        await place.finish(backup, draft)
        if trial:
            backup = await verify_backup(place, subject, backup, key)
        for old in find_expired(await place.backups(), keep):
            await place.remove(old)
            log.info("removed old backup", backup=old.name)
    return backup


async def verify_backup(place: BackupDestination, subject: BackupSource, backup: Backup, key: bytes | None) -> Backup:
    """Verify a stored backup by a test restore, and record the result. Raises `PlasmaError`."""
    began_s, problem = time.monotonic(), ""
    try:
        async with fetched(place, backup, key) as file:
            await subject.try_restore(backup, file)
    except (PlasmaError, OSError) as error:
        problem = str(error) or repr(error)
    trial = Trial(at_ns=time.time_ns(), took_s=round(time.monotonic() - began_s, 1), problem=problem)
    await place.describe(proven := msgspec.structs.replace(backup, trial=trial))
    return proven


@asynccontextmanager
async def fetched(place: BackupDestination, backup: Backup, key: bytes | None) -> AsyncIterator[Path]:
    """Fetch, check and decrypt a backup into a temporary directory, and yield the file. Raises `PlasmaError`."""
    if backup.sealed and key is None:
        raise StorageError(f"{backup.name} is encrypted", hint="pass its key with --key-file")
    with tempfile.TemporaryDirectory(prefix="plasma-backup-") as scratch:
        async with place.opened(backup) as source:
            await asyncio.to_thread(_open, source, backup, key, target := Path(scratch) / "snapshot")
        yield target


def _open(source: Path, backup: Backup, key: bytes | None, target: Path) -> None:
    try:
        with source.open("rb") as data, open(target, "xb", opener=private) as output:
            if hashlib.file_digest(data, "sha256").hexdigest() != backup.sha256:
                raise StorageError(
                    f"{source.name} is corrupt: checksum mismatch", hint="choose another from `plasma backup list`"
                )
            data.seek(0)
            if key is not None and backup.sealed:
                unseal(data, output, key)
            else:
                shutil.copyfileobj(data, output, _READ_BYTES)
    except OSError as error:
        raise StorageError(f"cannot copy {source}: {error.strerror}") from error


def _copy(plain: Path, draft: Path, key: bytes | None) -> tuple[int, str]:
    """Copy ``plain`` to ``draft``, encrypted if there is a key. Return the size and SHA-256 of the copy."""
    try:
        with plain.open("rb") as source, open(draft, "xb+", opener=private) as output:
            if key is None:
                shutil.copyfileobj(source, output, _READ_BYTES)
            else:
                seal(source, output, key)
            size_bytes = output.tell()
            output.seek(0)
            return size_bytes, hashlib.file_digest(output, "sha256").hexdigest()
    except OSError as error:
        raise StorageError(f"cannot write {draft}: {error.strerror}") from error
