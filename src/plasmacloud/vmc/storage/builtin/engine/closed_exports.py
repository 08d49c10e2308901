"""Answers the guests that reconnect to an export which its primary has just closed.

If the server simply refused, QEMU would retry after one second and after two more, and hold the guest's requests and
its own monitor meanwhile. So a handshake waits for an export that will reopen here. For one that has moved, the server
accepts the guest and fails each request: QEMU then pauses it at once, and repeats the request at the new primary.
Such a connection never reaches the disk, and acknowledges nothing.
"""

import errno
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, TypeVar

from plasmacloud.vmc.model.storage_records import volume_export_name
from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.shared.nbd import wire

_REOPENS_WITHIN_S: Final = 5.0
_FOLLOWS_WITHIN_S: Final = 60.0
EXPORT_POLL_S: Final = 0.02
"""How often a guest's handshake or a mirror looks whether an export has opened."""

T = TypeVar("T")


class _Closed(NamedTuple):
    guest: str | None
    size_bytes: int
    reopens: bool
    until: float


class ClosedExports:
    """The recently closed volumes, by their NBD names. One thread calls `note`, and any thread may ask."""

    def __init__(self) -> None:
        self._volumes: dict[str, _Closed] = {}

    def note(self, exports: Iterable[DiskExport], *, reopens: bool) -> None:
        """Announce that these exports are about to close, either for a moment or because the disk has moved."""
        now = time.monotonic()
        until = now + (_REOPENS_WITHIN_S if reopens else _FOLLOWS_WITHIN_S)
        self._volumes = {name: closed for name, closed in self._volumes.items() if closed.until > now} | {
            volume_export_name(export.name, name): _Closed(export.guest, volume.size_bytes, reopens, until)
            for export in exports
            for name, volume in export.group.volumes.items()
        }

    def wait_for(self, name: str, find: Callable[[], T | None]) -> T | None:
        """Return the result of ``find``. While it is None, retry for as long as the volume is expected to reopen."""
        while (found := find()) is None and (closed := self._current(name)) and closed.reopens:
            time.sleep(EXPORT_POLL_S)
        return found

    def moved_size(self, name: str, guest: str | None) -> int | None:
        """Return a volume's size if it has moved and belongs to this guest. Other clients are simply refused."""
        closed = self._current(name)
        return closed.size_bytes if closed and guest and closed.guest == guest and not closed.reopens else None

    def _current(self, name: str) -> _Closed | None:
        closed = self._volumes.get(name)
        return closed if closed and time.monotonic() < closed.until else None


def fail_requests(channel: Channel, is_moved: Callable[[], bool]) -> None:
    """Answer each request with an I/O error, until the client leaves or ``is_moved`` returns False."""
    while True:
        magic, _, command, handle, _, length = wire.REQUEST.unpack(channel.read(wire.REQUEST.size))
        payload_bytes = length if command == wire.WRITE else 0
        is_valid = magic == wire.REQUEST_MAGIC and payload_bytes <= wire.MAX_PAYLOAD_BYTES
        if not is_valid or command == wire.DISCONNECT or not is_moved():
            return
        channel.peek(payload_bytes)
        channel.consume(payload_bytes)
        channel.send(wire.REPLY.pack(wire.REPLY_MAGIC, errno.EIO, handle))
