"""The flush probe, which shows whether each drive keeps flushed data through a power cut.

Replication hides a drive that lies about flushes, because the other replica takes over and repairs it. The data is lost
only when both machines lose power. The probe therefore writes to the drives directly, while another machine counts the
acknowledgements. Each drive has a ring of numbered blocks, so a probe can run for any time.
"""

import contextlib
import hashlib
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.cluster.acceptance.messages import FlushWrite

SLOTS: Final = 4096
_BLOCK_BYTES: Final = 4096


def must_survive(acknowledged: int) -> range:
    """Return the blocks that a drive must have. The next block may have overwritten the oldest one."""
    return range(max(1, acknowledged + 2 - SLOTS), acknowledged + 1)


def _block(probe: str, number: int) -> bytes:
    return number.to_bytes(8) + hashlib.shake_128(f"{probe} {number}".encode()).digest(_BLOCK_BYTES - 8)


class FlushProbe:
    """The probe of one machine. Methods block, may be called from any thread, and raise `OSError`."""

    def __init__(self, machine: str, run_dir: Path) -> None:
        self._file_name = f".flush-probe-{machine}"  # Machines may share a directory.
        self._index = run_dir / "flush-probe.json"
        self._lock = threading.RLock()
        self._id = ""

    def begin(self, probe: str, directories: Sequence[Path]) -> None:
        """Replace the files of any earlier probe with empty ones."""
        with self._lock:
            self.remove()
            write_durably(self._index, msgspec.json.encode([str(each) for each in directories]))
            for path in self._files():
                write_durably(path, b"")
            self._id = probe

    def write(self, request: FlushWrite) -> None:
        """Write and flush a block on every drive. Raises `ConfigError` if this process has not begun the probe."""
        with self._lock:
            if request.id != self._id:
                raise ConfigError("the flush probe has ended, or the machine has restarted")
            for path in self._files():
                with path.open("r+b") as file:
                    file.seek(request.number % SLOTS * _BLOCK_BYTES)
                    file.write(_block(request.id, request.number))
                    file.flush()
                    os.fdatasync(file)

    def read(self, probe: str) -> dict[str, list[int]]:
        """Return the numbers of the intact blocks in each directory."""
        intact = {}
        for path in self._files():
            data = path.read_bytes() if path.exists() else b""
            blocks = (data[offset : offset + _BLOCK_BYTES] for offset in range(0, len(data), _BLOCK_BYTES))
            numbered = ((int.from_bytes(block[:8]), block) for block in blocks)
            intact[str(path.parent)] = [number for number, block in numbered if block == _block(probe, number)]
        return intact

    def remove(self) -> None:
        """End the probe and delete its files."""
        with self._lock:
            self._id = ""
            for path in (*self._files(), self._index):
                path.unlink(missing_ok=True)

    def directories(self) -> list[str]:
        """Return the directories of the latest probe."""
        with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):  # A lying drive can lose the index too.
            return msgspec.json.decode(self._index.read_bytes(), type=list[str])
        return []

    def _files(self) -> list[Path]:
        return [Path(directory, self._file_name) for directory in self.directories()]
