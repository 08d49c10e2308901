"""A log that never makes its process wait, whatever happens to the reader.

Standard error may be a pipe that nobody reads, or a terminal that is gone. A thread writes; when it cannot keep up,
lines are dropped and counted. Lines for a disk that is full or read-only stay queued until it recovers.
"""

import queue
import threading
from contextlib import suppress
from typing import TextIO

_MAX_WAITING = 10_000
_RETRY_S = 0.2


class NonBlockingLog:
    """A stream wrapper for `configure_logging` that writes on a background thread.

    A caller waits up to ``wait_s`` for its line, which a crash then cannot lose, unless earlier lines are still queued.
    """

    def __init__(self, stream: TextIO, *, wait_s: float = 0.0) -> None:
        self._wait_s = wait_s
        self._stream = stream
        self._waiting: queue.Queue[str | None] = queue.Queue(_MAX_WAITING)
        self._dropped = 0
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._write_all, name="log", daemon=True)
        self._thread.start()

    def write(self, text: str) -> int:
        """Queue the text, or drop it if the queue is full."""
        was_idle = not self._waiting.unfinished_tasks
        try:
            self._waiting.put_nowait(self._gap_notice() + text)
            self._dropped = 0
        except queue.Full:
            self._dropped += 1
        if self._wait_s and was_idle:
            with self._waiting.all_tasks_done:
                self._waiting.all_tasks_done.wait_for(lambda: not self._waiting.unfinished_tasks, self._wait_s)
        return len(text)

    def flush(self) -> None:
        """Do nothing: the writer thread flushes every line."""

    def close(self, timeout_s: float = 1.0) -> None:
        """Try to write the queued lines, waiting up to ``timeout_s`` per step."""
        self._closing.set()
        try:
            self._waiting.put(self._gap_notice(), timeout=timeout_s)
            self._waiting.put(None, timeout=timeout_s)
        except queue.Full:
            return
        self._thread.join(timeout_s)

    def _gap_notice(self) -> str:
        return f"({self._dropped} log lines were dropped: the log was not read)\n" if self._dropped else ""

    def _write_all(self) -> None:
        while (text := self._waiting.get()) is not None:
            with suppress(OSError, ValueError):  # A line-buffered stream keeps the text that it cannot flush.
                self._stream.write(text)
            self._flush_until_written()
            self._waiting.task_done()

    def _flush_until_written(self) -> None:
        while True:
            try:
                with suppress(ConnectionError, ValueError):  # The reader is gone, or the stream is closed.
                    self._stream.flush()
                return
            except OSError:
                if self._closing.wait(_RETRY_S):
                    return
