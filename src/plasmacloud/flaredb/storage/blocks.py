"""Sample blocks: immutable files of row groups, each covering a range of series and a range of time.

::

    row group   the sizes of its five streams (uint32), then each compressed with Zstandard: the four streams of
                `sample_codec`, and the native histograms as a MessagePack array
    footer      a MessagePack array of the group index (`_INDEX`) and a compressed bitmap of the block's series IDs

A query reads only the groups that overlap its series and its windows. Label queries read only the bitmap.
"""

import functools
import os
import secrets
import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import cramjam
import msgspec
import numpy as np

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.flaredb.storage import sample_codec
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import OrderedRun, SampleRun, TimeSpan, pooled

_GROUP_ROWS: Final = 1 << 16
_GROUP_HISTOGRAMS: Final = 1 << 12
_SERIES_ROWS: Final = 720
"""The number of consecutive samples of a series that a group should have: enough to compress well."""
_LEVEL: Final = 3
_SIZES: Final = struct.Struct("<5I")
_INDEX: Final = np.dtype(
    [(name, "<i8") for name in ("offset", "size", "checksum", "rows", "first", "last", "start", "end")]
)


class DamagedReplica(StorageError):
    """A file of the replica is corrupt or unreadable."""


class StoredFile(msgspec.Struct, frozen=True):
    """A replica file with a random name, and its size and CRC-32."""

    name: str
    size: int
    checksum: int

    @property
    def is_parquet(self) -> bool:
        """Whether the file has the format of release 0.2.0."""
        return self.name.endswith(".parquet")

    def read(self, directory: Path) -> bytes:
        """Read the file and verify its checksum, raising `DamagedReplica` on failure."""
        return _read(directory / self.name, 0, self.size, self.checksum)


class BlockInfo(msgspec.Struct, frozen=True):
    """The metadata of a block.

    ``written`` and ``as_of`` are log indexes: no sample was written after ``written``, and all deletions up to
    ``as_of`` are applied. ``groups`` holds the first and last series ID of each row group of a Parquet block; other
    blocks have the offset and checksum of their ``footer``.

    The samples of a block that ``replaces`` win over those that were written earlier. Among the other blocks, which are
    all older, the largest value wins.
    """

    file: StoredFile
    samples: int
    start: int
    end: int
    written: int
    as_of: int
    groups: list[tuple[int, int]]
    footer: tuple[int, int] = (0, 0)
    replaces: bool = False


class SampleBlock(ABC):
    """A block on disk. Its file is open only during a read. Errors raise `DamagedReplica`."""

    def __init__(self, directory: Path, info: BlockInfo) -> None:
        self.info, self.replaces = info, info.replaces
        self.path = directory / info.file.name

    def check(self) -> None:
        """Verify that the file exists and has the right size."""
        if not self.path.is_file() or self.path.stat().st_size != self.info.file.size:
            raise DamagedReplica(f"{self.path} is missing or truncated")

    def least_samples(self, ids: Array, span: TimeSpan) -> int:
        """Return a lower bound on the samples of these sorted IDs in the span. For windows, it is an estimate."""
        return 0

    @abstractmethod
    def series(self, size: int) -> Array | None:
        """Return which of the first ``size`` series have samples in the block, or None if it has no index."""

    @abstractmethod
    def groups(self, ids: Array, span: TimeSpan) -> list[int]:
        """Return the row groups that may have samples of these sorted IDs in the span."""

    @abstractmethod
    def read(self, group: int, wanted: Array, span: TimeSpan) -> SampleRun:
        """Return a row group's samples that are in the span and whose ID is set in the mask ``wanted``."""


class PackedBlock(SampleBlock):
    """A block in the current format."""

    def least_samples(self, ids: Array, span: TimeSpan) -> int:
        """Count the samples of the row groups that the IDs and the span cover entirely."""
        index = _footer(self)[0]
        wanted = ids.searchsorted(index["last"], "right") - ids.searchsorted(index["first"])
        covered = (
            (wanted > index["last"] - index["first"]) & (index["start"] >= span.start) & (index["end"] <= span.end)
        )
        rows = int(index["rows"][covered].sum())
        return rows * span.width // span.every if span.every else rows

    def series(self, size: int) -> Array:
        """Return which of the first ``size`` series have samples in the block."""
        bitmap = _unpacked(_footer(self)[1])
        return np.unpackbits(bitmap, count=size).view(bool)

    def groups(self, ids: Array, span: TimeSpan) -> list[int]:
        """Return the row groups that may have samples of these sorted IDs in the span."""
        index = _footer(self)[0]
        has_series = ids.searchsorted(index["first"]) < ids.searchsorted(index["last"], "right")
        return np.flatnonzero(has_series & span.overlaps(index["start"], index["end"])).tolist()

    def read(self, group: int, wanted: Array, span: TimeSpan) -> SampleRun:
        """Return a row group's samples that are in the span and whose ID is set in the mask ``wanted``."""
        offset, size, checksum, rows, *_ = _footer(self)[0][group].tolist()
        data, at, streams = memoryview(_read(self.path, offset, size, checksum)), _SIZES.size, []
        for length in _SIZES.unpack_from(data):
            streams.append(_unpacked(data[at : at + length]))
            at += length
        heads, of_times, of_values, corrections, histograms = streams
        ids, times, values = np.empty(rows, np.int32), np.empty(rows, np.int64), np.empty(rows)
        used = sample_codec.decode_group(
            heads, of_times, of_values, corrections, wanted, *span, ids, times, values.view(np.int64)
        )
        ids, times, values = (
            each[:used] if 4 * used > 3 * rows else each[:used].copy() for each in (ids, times, values)
        )
        run = OrderedRun(ids, times, values)
        if len(histograms):
            (run,) = pooled([run._replace(histograms=msgspec.msgpack.decode(histograms.data))], [])  # type: ignore[assignment]
        return run


@functools.lru_cache(1024)
def _footer(block: PackedBlock) -> tuple[Array, bytes]:
    offset, checksum = block.info.footer
    index, bitmap = msgspec.msgpack.decode(_read(block.path, offset, block.info.file.size - offset, checksum))
    return np.frombuffer(index, _INDEX), bitmap


def _unpacked(data: bytes | memoryview) -> Array:
    return np.frombuffer(bytes(cramjam.zstd.decompress(data)) if len(data) else b"", np.uint8)


def _read(path: Path, offset: int, size: int, checksum: int) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            data = os.pread(descriptor, size, offset)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise DamagedReplica(f"{path}: {error.strerror}") from error
    if crc32(data) != checksum:
        raise DamagedReplica(f"{path} is corrupt: checksum mismatch")
    return data


def write_file(directory: Path, suffix: str, data: bytes | memoryview) -> StoredFile:
    """Durably write a new replica file."""
    name = f"{secrets.token_hex(8)}.{suffix}"
    write_durably(directory / name, data)
    return StoredFile(name, len(data), crc32(data))


def write_block(
    directory: Path, runs: SampleRun | Iterable[SampleRun], *, written: int, as_of: int, replaces: bool = False
) -> PackedBlock:
    """Write sorted, non-empty runs as a block. Each run must have higher IDs than the one before."""
    data, entries, present = bytearray(), [], []
    scratch = [np.empty(sample_codec.BYTES_PER_SAMPLE * _GROUP_ROWS, np.uint8) for _ in range(4)]
    for run in [runs] if isinstance(runs, SampleRun) else runs:
        present.append(run.ids[np.append(True, run.ids[1:] != run.ids[:-1])])
        for group in _groups(run, len(present[-1])):
            encoded = _encode(group, scratch)
            bounds = group.ids[0], group.ids[-1], group.times.min(), group.times.max()
            entries.append((len(data), len(encoded), crc32(encoded), len(group.ids), *bounds))
            data += encoded
    index, bitmap, offset = np.array(entries, _INDEX), np.zeros(present[-1][-1] + 1, bool), len(data)
    bitmap[np.concatenate(present)] = True
    footer = msgspec.msgpack.encode([index.tobytes(), bytes(cramjam.zstd.compress(np.packbits(bitmap).tobytes()))])
    data += footer
    totals = int(index["rows"].sum()), int(index["start"].min()), int(index["end"].max())
    file = write_file(directory, "block", memoryview(data))
    return PackedBlock(directory, BlockInfo(file, *totals, written, as_of, [], (offset, crc32(footer)), replaces))


def _groups(run: SampleRun, series: int) -> Iterator[SampleRun]:
    """Split a sorted run by time, and each part by series."""
    periods, edges = min(1 << 14, round(len(run.ids) / series / _SERIES_ROWS)), [0, len(run.ids)]
    if periods > 1:
        some = np.sort(run.times[:: max(1, len(run.ids) // periods // 500) | 1])
        bounds = some[np.arange(1, periods) * len(some) // periods]
        period = bounds.searchsorted(run.times, "right").astype(np.int16)
        run, edges = run.take(period.argsort(kind="stable")), [0, *np.bincount(period).cumsum().tolist()]
    rows = min(_GROUP_ROWS, max(_GROUP_HISTOGRAMS, _GROUP_HISTOGRAMS * len(run.ids) // (len(run.histograms) or 1)))
    for first, end in pairwise(edges):
        size = -(-(end - first) // max(1, -(-(end - first) // rows)))
        yield from (run.take(slice(at, min(end, at + size))) for at in range(first, end, size or 1))


def _encode(group: SampleRun, scratch: list[Array]) -> bytes:
    ((ids, times, values, histograms),), sizes = pooled([group], []), np.zeros(4, np.int64)
    heads, of_times, of_values, corrections = scratch
    numbers, bits = np.empty(len(ids), np.int64), values.view(np.int64)
    sample_codec.encode_group(ids, times, values, bits, numbers, heads, of_times, of_values, corrections, sizes)
    streams = [each[:size].tobytes() for each, size in zip(scratch, sizes.tolist(), strict=True)]
    streams.append(msgspec.msgpack.encode(histograms) if histograms else b"")
    packed = [bytes(cramjam.zstd.compress(each, _LEVEL)) if each else b"" for each in streams]
    return b"".join([_SIZES.pack(*map(len, packed)), *packed])
