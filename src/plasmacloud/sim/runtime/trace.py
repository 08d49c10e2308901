"""The trace of a run: a hash of all events, and the most recent events for failure reports.

Two runs of a seed are identical exactly if their hashes are equal. The hash covers every external input to a process
(which data arrived when, which work finished) and every significant state change of a member.
"""

import hashlib
from collections import deque
from collections.abc import Iterable
from struct import Struct

from plasmacloud.base.checksum import crc32
from plasmacloud.sim.runtime.clock import NS_PER_S, World

_EVENT = Struct("<QBII")
_FLUSH_BYTES = 1 << 16
_LAST_EVENTS = 60
_NETWORK, _NOTE = 1, 2


class Trace:
    """The trace of one run. ``counts`` holds the number of events of each kind."""

    def __init__(self, world: World) -> None:
        self.counts: dict[str, int] = {}
        self.notes: deque[tuple[int, str, str]] = deque(maxlen=_LAST_EVENTS)
        self._world = world
        self._hash = hashlib.blake2b(digest_size=16)
        self._buffer = bytearray()
        self._names: dict[tuple[str, str], int] = {}

    def received(self, here: str, there: str, data: bytes) -> None:
        """Add data received by a process to the hash."""
        names = self._names
        pair = names.get((here, there))
        if pair is None:
            pair = names[here, there] = crc32(f"{here} {there}".encode())
        self._add(_NETWORK, pair, crc32(data))

    def note(self, who: str, what: str) -> None:
        """Record a human-readable event. Its text is part of the hash."""
        self.notes.append((self._world.now_ns, who, what))
        self._add(_NOTE, crc32(who.encode()), crc32(what.encode()))

    def count(self, kind: str, times: int = 1) -> None:
        """Increment an event counter."""
        self.counts[kind] = self.counts.get(kind, 0) + times

    def _add(self, kind: int, first: int, second: int) -> None:
        buffer = self._buffer
        buffer += _EVENT.pack(self._world.now_ns, kind, first, second)
        if len(buffer) >= _FLUSH_BYTES:
            self._hash.update(buffer)
            buffer.clear()

    def digest(self) -> str:
        """Return the hash of all events so far."""
        self._hash.update(self._buffer)
        self._buffer.clear()
        return self._hash.hexdigest()

    def last_words(self) -> Iterable[str]:
        """Yield the most recent events as formatted lines, oldest first."""
        for time_ns, who, what in self.notes:
            yield f"{time_ns / NS_PER_S:12.6f} s  {who:<8} {what}"
