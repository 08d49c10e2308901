"""Pack files, in which many pieces share one file and its syncs. All calls block and raise `OSError`.

A pack is append-only, and is written only by the server process that created it, so no offset is written twice. Deleted
pieces become holes, so no compaction is needed. Without hole support, space returns when the whole pack is removed.
"""

import contextlib
import errno
import os
import re
import secrets
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.sparse_files import punch_hole
from plasmacloud.base.memory.aligned import padded
from plasmacloud.lightningstor.data.direct_io import read_direct, write_direct
from plasmacloud.rpc.bulk import Bytes

PACK_BYTES = 128 << 20
_NAME: Final = re.compile("[0-3][0-9a-f]{15}")


class PackLocation(NamedTuple):
    """The location of one piece in a pack."""

    pack: int
    start: int
    length: int


class Packs:
    """The pack files of one disk. Only one thread may modify them; any may `read`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory = directory
        self._descriptor = self._open = -1
        self._end = 0

    def append(self, pieces: Sequence[Bytes]) -> list[PackLocation]:
        """Durably append pieces, and return their locations."""
        try:
            if self._open < 0 or self._end >= PACK_BYTES or not os.fstat(self._descriptor).st_nlink:
                self._begin()
            write_direct(self._descriptor, self._end, pieces)
            os.fdatasync(self._descriptor)
        except OSError:
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, self._end)
            self.close()
            raise
        places = []
        for data in pieces:
            places.append(PackLocation(self._open, self._end, len(data)))
            self._end += padded(len(data))
        return places

    def read(self, place: PackLocation) -> bytes:
        """Read the bytes at a location, without verifying them."""
        return read_direct(self._path(place.pack), place.start, place.length)

    def free(self, place: PackLocation) -> None:
        """Free a piece's space by punching a hole, if that is possible now."""
        try:
            with open(self._path(place.pack), "r+b", buffering=0) as file:
                punch_hole(file.fileno(), place.start, padded(place.length))
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EOPNOTSUPP, errno.ENOSPC):
                raise

    def keep_only(self, pack: int, places: Iterable[PackLocation]) -> None:
        """Free all space in a pack except ``places``, which must be sorted."""
        with contextlib.suppress(FileNotFoundError):
            end = 0
            for _, start, length in (*places, (pack, Path(self._path(pack)).stat().st_size, 0)):
                if start > end:
                    self.free(PackLocation(pack, end, start - end))
                end = start + padded(length)

    def remove(self, pack: int) -> None:
        if pack == self._open:
            self.close()
        Path(self._path(pack)).unlink(missing_ok=True)

    def numbers(self) -> list[int]:
        return [int(file.name, 16) for file in self._directory.iterdir() if _NAME.fullmatch(file.name)]

    def changed_s(self, pack: int) -> float:
        """Return a pack's modification time, or 0 if it is gone."""
        with contextlib.suppress(FileNotFoundError):
            return Path(self._path(pack)).stat().st_mtime
        return 0

    def close(self) -> None:
        """Close the current pack, so that the next append starts a new one."""
        descriptor, self._descriptor, self._open = self._descriptor, -1, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _begin(self) -> None:
        self.close()
        self._open, self._end = secrets.randbits(62), 0
        self._descriptor = os.open(self._path(self._open), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        sync_directory(self._directory)

    def _path(self, pack: int) -> str:
        return f"{self._directory}/{pack:016x}"
