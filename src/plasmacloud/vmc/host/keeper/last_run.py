"""The file ``last-run``, which tells the next keeper until when this one ran, and whether it stopped in order."""

import contextlib
import os
import struct
import time
from typing import Final

from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.model.records import GapKind

_FORMAT: Final = struct.Struct("<q?")
_EVERY_S: Final = 5.0


class LastRun:
    """Overwrites the file in place, which needs no journal commit. A failing disk only makes the history inexact."""

    def __init__(self, data_dir: DataDir) -> None:
        self._path, self._worker = data_dir.path / "last-run", data_dir.worker
        self._due_s = 0.0

    def read(self) -> tuple[GapKind, int] | None:
        """Return how the previous keeper ended, and the wall-clock time of that."""
        with contextlib.suppress(OSError, struct.error):
            at_ns, has_stopped = _FORMAT.unpack(self._path.read_bytes())
            return GapKind.STOP if has_stopped else GapKind.CRASH, at_ns
        return None

    def tick(self, now_s: float, *, has_stopped: bool = False) -> None:
        """Write the file in the background if that is due."""
        if has_stopped or (now_s >= self._due_s and self._worker.is_idle):
            self._due_s = now_s + _EVERY_S
            self._worker.submit(lambda: self._write(has_stopped))

    def _write(self, has_stopped: bool) -> None:
        with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=0) as file:
            file.write(_FORMAT.pack(time.time_ns(), has_stopped))
            os.fdatasync(file.fileno())
