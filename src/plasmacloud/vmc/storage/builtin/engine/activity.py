"""Times the file operations of a disk, from which a hang is detected."""

import time
from collections.abc import Callable
from typing import Protocol, TypeVar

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

    def oldest_s(self) -> float:
        """Return for how long the oldest operation has been running."""
        now = time.monotonic()
        return now - min(self._began.copy().values(), default=now)
