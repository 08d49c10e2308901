"""A file descriptor that several threads use."""

import collections
import os
from collections.abc import Iterator
from pathlib import Path

from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, Buffer, Range, allocated_units, runs, write_at


class SharedFile:
    """A file that is open until the last reference to it is dropped. Raises ``OSError``.

    An explicit close could let another file take the descriptor while a thread is about to write to it.
    """

    def __init__(self, path: Path, *, create: bool = False, mode: int = os.O_RDWR) -> None:
        self._descriptor = os.open(path, mode | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o600)
        self.journal: collections.deque[Range] | None = None
        """While the file is being copied, `write` appends its ranges here."""

    def fileno(self) -> int:
        return self._descriptor

    def write(self, offset: int, length: int, data: Buffer | None) -> None:
        """Write ``data`` or zeros."""
        try:
            write_at(self._descriptor, offset, length, data)
        finally:
            if (journal := self.journal) is not None:
                journal.append((offset, length))

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._descriptor, size_bytes)

    def data_ranges(self, size_bytes: int) -> Iterator[Range]:
        """Yield short ranges that cover all allocated data of the file."""
        yield from runs(allocated_units(self._descriptor, 0, size_bytes, CHUNK_BYTES), size_bytes)

    def __del__(self) -> None:
        try:
            os.close(self._descriptor)
        except (AttributeError, OSError):
            pass  # It was never opened, or its writeback has failed, which a sync reports.
