"""A read-only parser for bbolt files, the B+ trees ("buckets") in which etcd stores its data.

The file consists of fixed-size pages. Pages 0 and 1 are meta pages that point to the root bucket; the one with the
higher transaction ID is current. Only branch and leaf pages are read; a large one spans several page numbers. Numbers
are little-endian. Format: https://github.com/etcd-io/bbolt, ``internal/common/page.go`` and ``meta.go``.
"""

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

from plasmacloud.base.errors import ExitCode, PlasmaError

_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_BRANCH, _LEAF = 1, 2
_IS_BUCKET: Final = 1
_PAGE = struct.Struct("<QHHI")  # page number, flags, element count, overflow page count
_META = struct.Struct("<IIIIQQQQQQ")  # …, root page, sequence, free list, page count, transaction, checksum
_BRANCH_ELEMENT = struct.Struct("<IIQ")  # where the key begins, its size, page
_LEAF_ELEMENT = struct.Struct("<IIII")  # flags, where the key begins, its size, size of the value
_BUCKET = struct.Struct("<QQ")  # root page (0: an inline page follows), sequence
_MAX_DEPTH: Final = 64
_PAGE_SIZES: Final = tuple(1 << bits for bits in range(9, 18))


class NotBbolt(PlasmaError):
    """The file is not a bbolt database."""

    exit_code = ExitCode.UNREADABLE


class DamagedBbolt(PlasmaError):
    """The file is a truncated or corrupt bbolt database."""

    exit_code = ExitCode.STORAGE


class Value(NamedTuple):
    """The location of a value in the file."""

    start: int
    stop: int
    is_bucket: bool


class BboltFile:
    """A bbolt database, opened read-only as a context manager. Raises `NotBbolt`, `DamagedBbolt` or OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("rb") as file:
            if file.seek(0, 2) < 2 * _PAGE_SIZES[0]:
                raise NotBbolt(f"{path} is not a bbolt database: it is too short")
            self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        try:
            self._page_bytes, self._root, self.size_bytes = self._read_meta()
        except BaseException:
            self._data.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._data.close()

    def __getitem__(self, value: Value) -> bytes:
        return self._data[value.start : value.stop]

    def buckets(self) -> dict[bytes, Value]:
        """Return the top-level buckets by name."""
        return {name: value for name, value in self._walk(self._offset(self._root), 0) if value.is_bucket}

    def items(self, bucket: Value) -> Iterator[tuple[bytes, Value]]:
        """Iterate over the keys and values of a bucket in key order."""
        if bucket.stop - bucket.start < _BUCKET.size:
            raise self._damaged(bucket.start, "bucket has no header")
        root, _ = _BUCKET.unpack_from(self._data, bucket.start)
        return self._walk(self._offset(root) if root else bucket.start + _BUCKET.size, 0)

    def _read_meta(self) -> tuple[int, int, int]:
        """Return the page size, root page and database size from the newer valid meta page."""
        found = []
        for offset in (0, *_PAGE_SIZES):
            if offset + _PAGE.size + _META.size > len(self._data):
                break
            meta = _META.unpack_from(self._data, offset + _PAGE.size)
            body = self._data[offset + _PAGE.size : offset + _PAGE.size + _META.size - 8]
            if meta[0] == _MAGIC and meta[1] == _VERSION and meta[9] == _fnv1a(body) and meta[2] in _PAGE_SIZES:
                found.append((meta[8], meta[2], meta[4], meta[7] * meta[2]))
        if not found:
            raise NotBbolt(f"{self.path} is not a bbolt database")
        _, page_bytes, root, size_bytes = max(found)
        if size_bytes > len(self._data):
            raise DamagedBbolt(f"{self.path} is incomplete: {len(self._data)} of {size_bytes} bytes")
        return page_bytes, root, size_bytes

    def _offset(self, page: int) -> int:
        if not 2 <= page < self.size_bytes // self._page_bytes:
            raise self._damaged(0, f"page {page} does not exist")
        return page * self._page_bytes

    def _walk(self, offset: int, depth: int) -> Iterator[tuple[bytes, Value]]:
        """Yield the leaf elements below a page in key order."""
        data = self._data
        if depth > _MAX_DEPTH:
            raise self._damaged(offset, "tree is too deep or has a cycle")
        try:
            _, kind, count, _ = _PAGE.unpack_from(data, offset)
            first = offset + _PAGE.size
            if kind == _BRANCH:
                for at in range(first, first + count * _BRANCH_ELEMENT.size, _BRANCH_ELEMENT.size):
                    yield from self._walk(self._offset(_BRANCH_ELEMENT.unpack_from(data, at)[2]), depth + 1)
                return
            if kind != _LEAF:
                raise self._damaged(offset, f"unexpected page type {kind:#x} in a tree")
            for at in range(first, first + count * _LEAF_ELEMENT.size, _LEAF_ELEMENT.size):
                flags, position, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(data, at)
                start = at + position
                stop = start + key_bytes + value_bytes
                if stop > self.size_bytes:
                    raise self._damaged(at, "value extends past the end of the file")
                yield (
                    data[start : start + key_bytes],
                    Value(start + key_bytes, stop, flags & _IS_BUCKET == _IS_BUCKET),
                )
        except struct.error:
            raise self._damaged(offset, "page extends past the end of the file") from None

    def _damaged(self, offset: int, what: str) -> DamagedBbolt:
        return DamagedBbolt(
            f"{self.path}, byte {offset}: {what}",
            hint="the copy is incomplete or was made while etcd was writing; use `etcdctl snapshot save`",
        )


def _fnv1a(data: bytes) -> int:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
