"""The file in which a resync collects its writes to one volume. `replication.staged_resync` says why."""

from pathlib import Path

from plasmacloud.vmc.storage.engine.chunks import (
    CHUNK_BYTES,
    Range,
    chunks_of,
    is_zero,
    marked,
    read_at,
    runs,
    write_at,
)
from plasmacloud.vmc.storage.engine.shared_file import SharedFile


class Stage:
    """The staged chunks of one volume, in a sparse file. Methods raise ``OSError``, and writes must be serialised."""

    def __init__(self, path: Path) -> None:
        self.sealed = False
        """Whether the set of chunks is final. Writes then go to the volume as well."""
        self.file = SharedFile(path, create=True)
        self._staged = bytearray()

    def write(self, volume: int, offset: int, length: int, data: bytes | None) -> None:
        """Write a range. The rest of a chunk that is new here is copied from the descriptor ``volume``."""
        if not self.sealed:
            chunks = chunks_of(offset, length)
            self._staged.extend(bytes(max(0, chunks.stop - len(self._staged))))
            for chunk in {chunks[0], chunks[-1]}:
                start = chunk * CHUNK_BYTES
                covered = offset <= start and start + CHUNK_BYTES <= offset + length
                if not (covered or self._staged[chunk] or is_zero(old := read_at(volume, start, CHUNK_BYTES))):
                    write_at(self.file.fileno(), start, CHUNK_BYTES, old)
            self._staged[chunks.start : chunks.stop] = b"\1" * len(chunks)
        write_at(self.file.fileno(), offset, length, data)

    def ranges(self, size_bytes: int) -> list[Range]:
        """Return what has been staged."""
        return list(runs(marked(self._staged), size_bytes))
