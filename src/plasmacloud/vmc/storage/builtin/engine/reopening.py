"""Lets a guest's NBD handshake wait for an export that is closed only while its replicas reconnect.

If the server refused it, QEMU would try again after one second, and then after two more.
"""

import time
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.02

T = TypeVar("T")


class ReopeningExports:
    """The exports that are expected back. One thread calls `expect`, and any thread may wait."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}

    def expect(self, exports: Iterable[str]) -> None:
        """Announce that these exports are about to close, and to open again soon."""
        now = time.monotonic()
        pending = {name: at for name, at in self._deadlines.items() if at > now}
        self._deadlines = pending | dict.fromkeys(exports, now + _WITHIN_S)

    def wait_for(self, name: str, find: Callable[[], T | None]) -> T | None:
        """Return what ``find`` finds. ``name`` is that of an export, or of one of its volumes."""
        deadline = self._deadlines.get(name) or self._deadlines.get(name.rpartition(".")[0], 0.0)
        while (found := find()) is None and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return found
