"""Copies the output of the keeper's children from pipes to log files, so that no child ever waits for a disk.

QEMU writes its console log synchronously in the vCPU thread. It therefore gets a pipe, which one thread of the keeper
empties into the file. While the disk stalls, only that thread waits, and the keeper's loop discards the oldest output
before a pipe can fill up. The pipes are the only buffers, so their content survives a handover of the keeper.
"""

import contextlib
import fcntl
import os
import select
import sys
import termios
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

_PIPE_BYTES: Final = 1 << 19
_BATCH_S: Final = 0.005
"""The pause after each copy. A serial port delivers single bytes, which must not each wake the thread."""
_HOLD_S: Final = 2.0
_LAST_WRITE_S: Final = 0.1


class LogRelay:
    """The pipes of all children. A pipe is closed once its writers have exited and its content is in the file."""

    def __init__(self) -> None:
        self._files: dict[int, str] = {}  # by the read end of the pipe
        self._lock = threading.Lock()  # Guards ``_files`` and its descriptors. It is never held during file I/O.
        self._copying = threading.Lock()
        self._held_until_s = 0.0
        self._readable = select.epoll()
        threading.Thread(target=self._run, name="log relay", daemon=True).start()

    @property
    def pipes(self) -> dict[int, str]:
        """The log file of each open pipe."""
        with self._lock:
            return dict(self._files)

    @contextlib.contextmanager
    def pipe_to(self, file: Path) -> Iterator[int]:
        """Yield the write end of a new pipe, for a child to inherit. Raises `OSError`."""
        reader, writer = os.pipe()
        try:
            with contextlib.suppress(OSError):  # A user other than root has a quota of pipe memory.
                fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
            self.adopt({reader: str(file)})
            yield writer
        finally:
            os.close(writer)

    def adopt(self, pipes: Mapping[int, str]) -> None:
        """Take over the `pipes` of a previous keeper version."""
        with self._lock:
            for reader, file in pipes.items():
                os.set_blocking(reader, False)
                self._files[reader] = file
                self._readable.register(reader, select.EPOLLIN)

    def discard_overflow(self) -> None:
        """Keep half of each pipe free while a write is in progress. Call this several times per second."""
        if self._copying.locked():
            with self._lock:
                for reader in self._files:
                    queued = int.from_bytes(fcntl.ioctl(reader, termios.FIONREAD, bytes(4)), sys.byteorder)
                    if (excess := queued - fcntl.fcntl(reader, fcntl.F_GETPIPE_SZ) // 2) > 0:
                        _read(reader, excess)

    def hold(self) -> bool:
        """Leave the pipes untouched for a moment. Return False if a write is stuck, which would block ``exec``."""
        if not self._copying.acquire(timeout=_LAST_WRITE_S):
            return False
        self._held_until_s = time.monotonic() + _HOLD_S
        self._copying.release()
        return True

    def _run(self) -> None:
        while True:
            for reader, _ in self._readable.poll():
                with self._copying:
                    if time.monotonic() >= self._held_until_s:
                        self._copy(reader)
            time.sleep(_BATCH_S)

    def _copy(self, reader: int) -> None:
        if data := _read(reader, 1 << 16):
            with contextlib.suppress(OSError):  # A full or read-only disk loses the output.
                _append(self._files[reader], data)
        elif data is not None:
            with self._lock:
                self._readable.unregister(reader)
                del self._files[reader]
                os.close(reader)


def _read(reader: int, count: int) -> bytes | None:
    try:
        return os.read(reader, count)
    except BlockingIOError:
        return None


def _append(file: str, data: bytes) -> None:
    """Append to a file in a directory where guests can create files too."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        descriptor = os.open(file, flags)  # With fs.protected_regular, O_CREAT fails on a guest's file.
    except FileNotFoundError:
        descriptor = os.open(file, flags | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.write(descriptor, data)
    finally:
        os.close(descriptor)
