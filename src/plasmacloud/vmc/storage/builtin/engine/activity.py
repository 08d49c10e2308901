"""Times the file operations of a disk, from which a hang is detected."""

import time
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from plasmacloud.vmc.storage.shared.chunks import write_at
from plasmacloud.vmc.storage.shared.nbd.wire import Operation

T = TypeVar("T")


class Writer(Protocol):
    """The origin of a write. Once it is ``closed``, none of its writes begins."""

    @property
    def closed(self) -> bool: ...


class Activity:
    """The file operations of one disk that are in progress."""

    def __init__(self) -> None:
        self._began: dict[object, float] = {}

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        token = object()
        self._began[token] = time.monotonic()
        try:
            return function(*arguments)
        finally:
            del self._began[token]

    def write(self, descriptor: int, writes: Sequence[Operation], writer: Writer | None) -> tuple[int, OSError | None]:
        """Apply writes until one has no payload or fails, or ``writer`` is closed. Return the count and any error."""
        token, count = object(), 0
        try:
            for _, _, offset, length, data in writes:
                if data is None or (writer is not None and writer.closed):
                    break
                self._began[token] = time.monotonic()
                write_at(descriptor, offset, length, data)
                count += 1
        except OSError as error:
            return count, error
        finally:
            self._began.pop(token, None)
        return count, None

    def oldest_s(self) -> float:
        """Return for how long the oldest operation has been running."""
        now = time.monotonic()
        return now - min(self._began.copy().values(), default=now)
