"""Where log lines go: a place that may be full, closed, gone, or not read by anybody.

A line that cannot be written at once is lost and counted. Nothing waits for it and nothing is raised, since a server
that serves matters more than its log. When lines can be written again, the first one says how many are missing.

Waiting is avoided by a description of our own of the same pipe or terminal, opened anew without blocking: the flag of
an inherited one would change it for everybody who shares it.
"""

import io
import os
import select
import socket
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, TextIO

_AT_ONCE_BYTES = select.PIPE_BUF  # of a pipe that can be written to: so much does not block


class Lines(Protocol):
    """Takes finished lines, without their line break."""

    def write_line(self, line: str) -> None:
        """Write it, or lose it. Raises nothing, and does not wait."""


class StreamLines:
    """Lines to a text stream of this process, such as a file that the lab has opened."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write_line(self, line: str) -> None:
        """See `Lines.write_line`."""
        with suppress(OSError, ValueError):  # ValueError: it was closed
            self._stream.write(f"{line}\n")
            self._stream.flush()


class DescriptorLines:
    """Lines to a file descriptor. ``missing``: makes the line that tells how many were lost before it."""

    def __init__(self, descriptor: int, missing: Callable[[int], str]) -> None:
        self._missing = missing
        self._lost = 0
        self._torn = False  # the last line was written in part
        self._write = _writer(descriptor)

    def write_line(self, line: str) -> None:
        """See `Lines.write_line`."""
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
    """In place of ``sys.stderr``: what others write there, such as a traceback or the last message of a command, goes
    the way of the log, and holds nothing up either."""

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
    """The log of a server. Whatever stands in for the descriptor in this process (a test's stream) is respected."""
    _occupy_standard_descriptors()
    if sys.stderr is None:  # it was closed at the start, and leads nowhere now
        sys.stderr = open(2, "w", closefd=False)  # noqa: SIM115 - as long as the process lives
    try:
        descriptor = sys.stderr.fileno()
    except (OSError, ValueError):  # no file at all
        return StreamLines(sys.stderr)
    lines = DescriptorLines(descriptor, missing)
    sys.stderr = _StandardError(lines, sys.stderr)
    return lines


def _occupy_standard_descriptors() -> None:
    """A process that was started with them closed would give their numbers to its next files, and log into one."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free


def _writer(descriptor: int) -> Callable[[bytes], int]:
    """What writes some of the bytes and returns how many. Raises OSError at once where it would have to wait."""
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):  # as systemd gives it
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
