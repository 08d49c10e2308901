"""The questions that a primary asks each replica of a volume, including its own, to scrub and repair it.

They travel over the replication link as `wire.QUERY`, so a secondary has applied all earlier writes when it answers.
A secondary that cannot answer replies with nil, because an NBD error would end its replication.
"""

import contextlib
import errno
from typing import Final, TypeVar

import msgspec

from plasmacloud.vmc.storage.builtin.engine.link import ANSWER_S, Answer, Link
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.checksum_file import suspects
from plasmacloud.vmc.storage.builtin.files.drive_reads import hash_from_drive, read_blocks
from plasmacloud.vmc.storage.shared.chunks import REGION_CHUNKS, chunk_range
from plasmacloud.vmc.storage.shared.nbd import wire

T = TypeVar("T")


class ReadChunk(msgspec.Struct, frozen=True, tag=True):
    """Ask for a `ChunkCopy`."""

    chunk: int


class BeginScrub(msgspec.Struct, frozen=True, tag=True):
    """Ask for the regions that hold data, or that should."""


class Inspect(msgspec.Struct, frozen=True, tag=True):
    """Ask for an `Inspection` of consecutive chunks of one region."""

    start: int
    stop: int


class Inspection(msgspec.Struct, frozen=True):
    """The digests of the allocated chunks, and the chunks that are unreadable or differ from their checksums."""

    digests: dict[int, bytes]
    suspects: set[int]


class Announce(msgspec.Struct, frozen=True, tag=True):
    """Tell a secondary, before its resync, how much space the volume takes on the primary."""

    allocated_bytes: int


Query = ReadChunk | BeginScrub | Inspect | Announce
_decoder: Final = msgspec.msgpack.Decoder(Query)


def send(link: Link, query: Query) -> Answer:
    payload = wire.encode(query)
    return link.ask(wire.QUERY, 0, len(payload), payload)


def receive(answer: Answer, kind: type[T], within_s: float = ANSWER_S) -> T:
    """Wait for the reply to a query. Raises ``OSError``."""
    try:
        return msgspec.msgpack.decode(answer.result(within_s), type=kind)
    except msgspec.MsgspecError as error:
        raise OSError(errno.EIO, "a secondary replica cannot read its file") from error


def respond(volume: Volume, payload: bytes, *, is_current: bool) -> object:
    """Return a secondary's reply to a query."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        match _decoder.decode(payload):
            case ReadChunk(chunk):
                return msgspec.structs.replace(
                    read_chunk(volume, chunk), is_current=is_current, is_continuous=volume.was_identical
                )
            case BeginScrub():
                return begin_scrub(volume)
            case Inspect(start, stop):
                return inspect(volume, range(start, stop))
            case Announce(allocated_bytes):
                volume.primary_bytes = allocated_bytes
    return None


def read_chunk(volume: Volume, chunk: int) -> ChunkCopy:
    file, size_bytes = volume.file(), volume.size_bytes
    blocks = read_blocks(file.fileno(), *chunk_range(chunk, size_bytes))
    return ChunkCopy(blocks, volume.valid_checksums(range(chunk, chunk + 1), size_bytes).get(chunk))


def begin_scrub(volume: Volume) -> list[int]:
    regions = volume.regions(0)
    volume.damage.unrepaired.clear()
    with contextlib.suppress(OSError):  # A full drive is scrubbed with the checksums that it has.
        volume.seal()
    return regions if (checksums := volume.checksums) is None else sorted({*regions, *checksums.file.regions()})


def inspect(volume: Volume, chunks: range) -> Inspection:
    file, size_bytes = volume.file(), volume.size_bytes
    if (checksums := volume.checksums) is not None and chunks.start % REGION_CHUNKS == 0:
        with contextlib.suppress(OSError):
            checksums.update(chunks.start // REGION_CHUNKS, size_bytes)
    digests = hash_from_drive(file.fileno(), chunks, size_bytes)
    return Inspection(digests, suspects(digests, volume.valid_checksums(chunks, size_bytes)))
