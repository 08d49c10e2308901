"""The questions that a primary asks each replica of a volume, including its own, to scrub, repair and measure it.

They travel over the replication link as `wire.QUERY`, so a secondary has applied all earlier writes when it answers.
A secondary that cannot answer replies with nil, because an NBD error would end its replication.
"""

import contextlib
import os
from typing import Final, TypeVar

import msgspec

from plasmacloud.vmc.storage.builtin.engine.answer import Answer
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.verdict import ChunkCopy, Trust
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.damage_log import Doubt
from plasmacloud.vmc.storage.builtin.files.drive_reads import evict, read_blocks, read_uncached
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS, CONFLICT_CRC, LOST_CRC, block_crcs, split
from plasmacloud.vmc.storage.shared.chunks import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    REGION_CHUNKS,
    UNREADABLE_DIGEST,
    chunk_range,
    digest,
    read_at,
    runs,
)
from plasmacloud.vmc.storage.shared.nbd import wire

T = TypeVar("T")


class ReadChunk(msgspec.Struct, frozen=True, tag=True):
    """Ask for a `ChunkCopy`."""

    chunk: int
    cached: bool = False
    with_bad: bool = False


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


class RecordDamage(msgspec.Struct, frozen=True, tag=True):
    """Tell a secondary to remember, for a takeover, what a scrub has left unrepaired."""

    chunk: int
    conflicts: list[bool]


class RecordDoubts(msgspec.Struct, frozen=True, tag=True):
    """Tell a secondary which blocks are doubtful, their old CRCs, and how many were accepted unverified.

    A ``provenance`` is confirmed with True once it is durable. A better one is refused with False while checksums
    remain to be derived, because those would approve damage that has followed the comparison.
    """

    doubts: dict[int, tuple[Doubt, bytes]]
    unverified_blocks: int = 0
    provenance: Provenance | None = None


class MeasureSpace(msgspec.Struct, frozen=True, tag=True):
    """Ask for a `VolumeSpace`."""


class VolumeSpace(msgspec.Struct, frozen=True):
    """The space that a volume takes on one replica, and the state of the file system that holds it."""

    allocated_bytes: int
    device: int
    free_bytes: int
    reserve_bytes: int


Query = ReadChunk | BeginScrub | Inspect | Announce | RecordDamage | RecordDoubts | MeasureSpace
_decoder: Final = msgspec.msgpack.Decoder(Query)


def send(link: Link, query: Query) -> Answer:
    payload = wire.encode(query)
    return link.ask(wire.QUERY, 0, len(payload), payload)


def respond(volume: Volume, payload: bytes, *, is_current: bool, has_flushed: bool, is_partial: bool) -> object:
    """Return a secondary's reply to a query, or None if it cannot answer."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        match _decoder.decode(payload):
            case ReadChunk(chunk, cached, with_bad):
                copy = read_chunk(volume, chunk, cached=cached)
                hidden = None if with_bad else Trust.DAMAGED
                blocks = [None if copy.trust[at] is hidden else each for at, each in enumerate(copy.blocks)]
                return msgspec.structs.replace(
                    copy, blocks=blocks, is_current=is_current, has_flushed=has_flushed, is_partial=is_partial
                )
            case BeginScrub():
                return volume.regions(0)
            case Inspect(start, stop):
                return inspect(volume, range(start, stop))
            case Announce(allocated_bytes):
                volume.primary_bytes = allocated_bytes
            case RecordDamage(chunk, conflicts):
                record_damage(volume, chunk, conflicts)
            case RecordDoubts(provenance=Provenance() as provenance):
                if provenance < volume.provenance and volume.checksums.unconverted:
                    return False
                volume.set_provenance(provenance)
                return True
            case RecordDoubts(doubts, unverified_blocks):
                volume.damage.unverified_blocks = max(volume.damage.unverified_blocks, unverified_blocks)
                volume.adopt_doubts(doubts)
            case MeasureSpace():
                return measure_space(volume)
    return None


def measure_space(volume: Volume) -> VolumeSpace:
    file = volume.file()
    descriptor = file.fileno()
    return VolumeSpace(reserve.allocated_bytes(descriptor), os.fstat(descriptor).st_dev, *reserve.space(descriptor))


def record_damage(volume: Volume, chunk: int, conflicts: list[bool]) -> None:
    """Bring the list of a chunk's bad blocks up to date, and add the blocks in which the replicas conflict."""
    with volume.lock:
        copy, bad = read_chunk(volume, chunk, cached=True), {}
        for index, block in enumerate(copy.blocks):
            number, crc = chunk * CHUNK_BLOCKS + index, CONFLICT_CRC if conflicts[index] else copy.crcs[index]
            if crc and (conflicts[index] or copy.trust[index] is Trust.DAMAGED):
                bad[number] = block_crcs(block or bytes(BLOCK_BYTES)), crc
            elif copy.trust[index] is Trust.VERIFIED:
                volume.damage.forget_blocks(range(number, number + 1))
        volume.condemn(bad)


def read_chunk(volume: Volume, chunk: int, *, cached: bool = False) -> ChunkCopy:
    """Read a chunk from the drive or, if it is ``cached`` and shows no damage there, from the page cache."""
    file, checksums, (offset, length) = volume.file(), volume.checksums, chunk_range(chunk, volume.size_bytes)
    blocks: list[bytes | None] = []
    with contextlib.suppress(OSError):
        blocks += split(read_at(file.fileno(), offset, length), BLOCK_BYTES) if cached else ()
    blocks = blocks or read_blocks(file.fileno(), offset, length)
    expected = checksums.expected(offset, length, blocks)
    crcs, trust = list[bytes | None](expected), []
    for index, block in enumerate(blocks):
        number = chunk * CHUNK_BLOCKS + index
        trust.append(Trust.UNREADABLE if block is None else checksums.judge(number, block_crcs(block), expected[index]))
        is_unknown = chunk // REGION_CHUNKS in checksums.uncertain or crcs[index] == LOST_CRC
        if block is None and is_unknown and crcs[index] != CONFLICT_CRC:
            crcs[index] = None
        elif trust[-1] >= Trust.DAMAGED and (doubt := volume.damage.doubts.get(number)):
            crcs[index] = doubt.crc  # The stored CRC may be older than a flushed write.
    if cached and Trust.DAMAGED in trust:
        return read_chunk(volume, chunk)
    point = b"" if (changes := volume.changes) is None else changes.stored_point
    return ChunkCopy(blocks, crcs=crcs, trust=trust, position=(point, volume.checkpoints()))


def inspect(volume: Volume, chunks: range) -> Inspection:
    file, digests = volume.file(), {}
    if volume.provenance:  # This comparison then verifies the checksums too.
        volume.convert_region(chunks.start // REGION_CHUNKS)
    for offset, length in runs(volume.data_chunks(chunks), volume.size_bytes):
        volume.meter.scrub_bytes += length
        try:
            run = volume.call(read_uncached, file.fileno(), offset, length)
        except OSError:
            run = b""
        for start in range(0, length, CHUNK_BYTES):
            data: bytes | None = run[start : start + CHUNK_BYTES]
            if not data or not volume.checksums.accepts(offset + start, data):
                evict(file.fileno(), offset + start, CHUNK_BYTES)  # An intact page in the cache would hide the damage.
                data = volume.read_intact(offset + start, min(CHUNK_BYTES, length - start))
            digests[(offset + start) // CHUNK_BYTES] = UNREADABLE_DIGEST if data is None else digest(data)
    suspects = {
        chunk for chunk in chunks if chunk in volume.damage.unrepaired or digests.get(chunk) == UNREADABLE_DIGEST
    }
    return Inspection(digests, suspects)
