"""Encodes the records of a fetch for a download: as a file's content, as a tar archive, or completely."""

import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import msgspec

from plasmacloud.backup.files import protocol
from plasmacloud.backup.files.entries import Failure, FileEntry, Record, Unreadable, to_bytes
from plasmacloud.base.errors import PlasmaError, StorageError

_TAR_TYPES: Final = {"file": tarfile.REGTYPE, "directory": tarfile.DIRTYPE, "link": tarfile.SYMTYPE}
_INCOMPLETE: Final = FileEntry(name="DOWNLOAD-IS-INCOMPLETE", kind="file", size_bytes=tarfile.BLOCKSIZE, mode=0o644)


class _Begin(msgspec.Struct, frozen=True, tag="begin"):
    entry: FileEntry


class End(msgspec.Struct, frozen=True, tag="end"):
    """The last record of a complete stream. ``problem`` says why the fetch has ended early."""

    problem: str = ""
    hint: str | None = None


async def _unless_failed(records: AsyncIterator[Record]) -> AsyncIterator[FileEntry | bytes]:
    """Raise `Unreadable` at the first failure, for the formats that could only hide it or fill it with zeros."""
    name = ""
    async for record in records:
        name = record.name if isinstance(record, FileEntry) else name
        if not isinstance(record, bytes) and (isinstance(record, Failure) or record.problem):
            raise Unreadable(f"cannot read {name}: {record.problem}")
        yield record


async def as_content(records: AsyncIterator[Record]) -> AsyncIterator[bytes]:
    async for record in _unless_failed(records):
        if isinstance(record, bytes):
            yield record


async def as_tar(records: AsyncIterator[Record]) -> AsyncIterator[bytes]:
    """Yield an archive with owners and modes, but without devices, sockets and FIFOs.

    A failed archive always ends inside a file, because `tar` accepts one that ends between two as complete.
    """
    padding = missing_bytes = 0
    try:
        async for record in _unless_failed(records):
            if isinstance(record, bytes):
                missing_bytes -= len(record)
                yield record
            elif record.kind in _TAR_TYPES:
                yield bytes(padding) + _tar_header(record)
                missing_bytes = record.size_bytes if record.kind == "file" else 0
                padding = -missing_bytes % tarfile.BLOCKSIZE
    except PlasmaError:
        if not missing_bytes:
            yield bytes(padding) + _tar_header(_INCOMPLETE)
        raise
    yield bytes(padding + 2 * tarfile.BLOCKSIZE)


def _tar_header(entry: FileEntry) -> bytes:
    info = tarfile.TarInfo(to_bytes(entry.name).decode(errors="surrogateescape"))
    info.type, info.linkname = _TAR_TYPES[entry.kind], to_bytes(entry.link).decode(errors="surrogateescape")
    info.size = entry.size_bytes if entry.kind == "file" else 0
    info.mode, info.uid, info.gid, info.mtime = entry.mode, entry.uid, entry.gid, entry.modified_s
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8")


async def as_records(records: AsyncIterator[Record]) -> AsyncIterator[bytes]:
    """Yield each record as a message of `protocol`, and then an `End`."""
    end = End()
    try:
        async for record in records:
            yield protocol.framed(_Begin(record) if isinstance(record, FileEntry) else record)
    except PlasmaError as error:
        end = End(str(error), error.hint)
    yield protocol.framed(end)


async def decode_records(read_exactly: Callable[[int], Awaitable[bytes]]) -> AsyncIterator[Record]:
    """Undo `as_records`. Raises `StorageError`, and the errors of ``read_exactly``."""
    decoder = msgspec.msgpack.Decoder(_Begin | bytes | Failure | End)
    while True:
        length = min(int.from_bytes(await read_exactly(4)), 2 * protocol.READ_BYTES)
        try:
            record = decoder.decode(await read_exactly(length))
        except msgspec.MsgspecError as error:
            raise StorageError(f"the download cannot be read: {error}") from None
        if not isinstance(record, End):
            yield record.entry if isinstance(record, _Begin) else record
        elif record.problem:
            raise StorageError(record.problem, hint=record.hint)
        else:
            return
