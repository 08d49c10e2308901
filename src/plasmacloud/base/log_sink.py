"""Non-blocking log output to a destination that may be full, closed or unread.

A line that cannot be written immediately is dropped and counted. Writing never blocks or raises, because serving
requests matters more than logging. When output resumes, the first line reports how many were dropped.

A pipe or terminal is reopened with O_NONBLOCK, since setting that flag on the inherited file description would affect
every process that shares it.
"""

import io
import os
import select
import socket
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, TextIO, cast

_FILE_WAIT_S = 0.1
_AT_ONCE_BYTES = select.PIPE_BUF  # a writable pipe accepts this much without blocking


class Lines(Protocol):
    """A sink for complete log lines, given without a line break."""

    def write_line(self, line: str) -> None:
        """Write the line or drop it. Never blocks or raises."""


class StreamLines:
    """Writes log lines to a text stream, such as a file that the lab has opened."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write_line(self, line: str) -> None:
        with suppress(OSError, ValueError):  # ValueError: it was closed
            self._stream.write(f"{line}\n")
            self._stream.flush()


class DescriptorLines:
    """Writes log lines to a file descriptor. ``missing`` builds the line that reports dropped lines."""

    def __init__(self, descriptor: int, missing: Callable[[int], str]) -> None:
        self._missing = missing
        self._lost = 0
        self._torn = False  # the last line was written in part
        self._write = _writer(descriptor)

    def write_line(self, line: str) -> None:
        if self._lost and self._put(self._missing(self._lost)):
            self._lost = 0
        if self._lost or not self._put(line):
            self._lost += 1

    def _put(self, line: str) -> bool:
        data = line.encode("utf-8", "backslashreplace") + b"\n"
        if self._torn:
            data = b"\n" + data
        written = 0
        with suppress(OSError):
            while written < len(data):
                written += self._write(data[written:])
        if written:
            self._torn = written < len(data)
        return written == len(data)


class _StandardError(io.TextIOBase):
    """A replacement for ``sys.stderr`` that sends other output, such as tracebacks, through the non-blocking log."""

    def __init__(self, lines: Lines, replaced: TextIO) -> None:
        super().__init__()
        self._lines = lines
        self._replaced = replaced
        self._begun = ""

    def write(self, text: str) -> int:
        *whole, self._begun = (self._begun + text).split("\n")
        for line in whole:
            self._lines.write_line(line)
        return len(text)

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return self._replaced.isatty()

    def fileno(self) -> int:
        return self._replaced.fileno()


def standard_error(missing: Callable[[int], str]) -> Lines:
    """Return the log sink for a server's stderr, honoring a replaced ``sys.stderr`` such as a test's stream."""
    _occupy_standard_descriptors()
    if sys.stderr is None:  # closed at startup; now points to /dev/null
        sys.stderr = open(2, "w", closefd=False)  # noqa: SIM115 - as long as the process lives
    try:
        descriptor = sys.stderr.fileno()
    except (OSError, ValueError):  # no file at all
        return StreamLines(sys.stderr)
    lines = DescriptorLines(descriptor, missing)
    sys.stderr = _StandardError(lines, sys.stderr)
    return lines


def stall_proof_standard_error() -> TextIO | None:
    """Return a stream that writes to stderr on a thread, or None unless stderr is a file, which ignores O_NONBLOCK."""
    from plasmacloud.base.nonblocking_log import NonBlockingLog

    with suppress(OSError, ValueError, AttributeError):
        if stat.S_ISREG(os.fstat(sys.stderr.fileno()).st_mode):
            _occupy_standard_descriptors()
            file = os.fdopen(os.dup(sys.stderr.fileno()), "w", errors="backslashreplace", closefd=False)
            return cast(TextIO, NonBlockingLog(file, wait_s=_FILE_WAIT_S))
    return None


def _occupy_standard_descriptors() -> None:
    """Open /dev/null on closed descriptors 0 to 2, so that the log cannot end up in a file opened later."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free


def _writer(descriptor: int) -> Callable[[bytes], int]:
    """Return a non-blocking write function for the descriptor. It raises `OSError` instead of waiting."""
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):  # systemd's journal
        channel = socket.socket(fileno=os.dup(descriptor))
        return lambda data: channel.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
    if not stat.S_ISFIFO(mode) and not os.isatty(descriptor):
        return lambda data: os.write(descriptor, data)
    try:
        own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
    except OSError:  # it belongs to another user, nobody reads it, or there is no /proc
        return lambda data: _write_if_ready(descriptor, data)
    return lambda data: os.write(own, data)


def _write_if_ready(descriptor: int, data: bytes) -> int:
    asked = select.poll()
    asked.register(descriptor, select.POLLOUT)
    if not asked.poll(0):
        raise BlockingIOError
    return os.write(descriptor, data[:_AT_ONCE_BYTES])
