"""Writes a copy that shares its blocks with a similar file wherever the two are equal.

Each range is first made a reflink of the similar file, and then compared with the wanted data. Only the copy itself is
compared, so the similar file may be damaged, or be written by a guest meanwhile.
"""

import contextlib
import itertools
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.files.sparse_files import clone_range
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.chunks import is_zero, read_at, write_at
from plasmacloud.vmc.storage.shared.reserve import ReserveError

_BLOCK_BYTES: Final = 4096


class SharingCopy:
    """A new file, which the caller must sync. ``similar`` lists the best file first. Methods raise ``OSError``."""

    def __init__(self, path: Path, size_bytes: int, similar: Iterable[Path]) -> None:
        self.file = SharedFile(path, create=True)
        self.file.truncate(0)
        self.file.truncate(size_bytes)
        self._base: SharedFile | None = None
        for candidate in similar:
            with contextlib.suppress(OSError):
                if candidate.stat().st_dev == os.fstat(self.file.fileno()).st_dev:
                    self._base = SharedFile(candidate)
                    break

    def guess(self, offset: int, length: int) -> bytes:
        """Begin a range, and return the data that it probably should have."""
        if self._base is not None:
            is_shared = clone_range(self._base.fileno(), self.file.fileno(), offset, length)
            try:
                return read_at((self.file if is_shared else self._base).fileno(), offset, length)
            except OSError:
                write_at(self.file.fileno(), offset, length, None)
        return bytes(length)

    def complete(self, offset: int, data: bytes) -> None:
        """Write the blocks of a range that differ from ``data``."""
        descriptor = self.file.fileno()
        present = read_at(descriptor, offset, len(data))

        def compare(start: int) -> tuple[bool, bool]:
            block = data[start : start + _BLOCK_BYTES]
            return present.startswith(block, start), is_zero(block)

        for (is_equal, is_empty), group in itertools.groupby(range(0, len(data), _BLOCK_BYTES), compare):
            if not is_equal:
                starts = list(group)
                part = data[starts[0] : starts[-1] + _BLOCK_BYTES]
                if len(part) > measure(descriptor).until(Fullness.BACKFILLFULL):
                    raise ReserveError
                write_at(descriptor, offset + starts[0], len(part), None if is_empty else part)
