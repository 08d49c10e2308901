"""Serves a guest's UEFI variable store to QEMU over NBD, and writes each change through to its volume."""

import select
import socket
import struct
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.firmware.state_volume import StateVolume, receive
from plasmacloud.vmc.storage.shared.nbd import wire

_GREETING: Final = struct.Struct(">8sQQI124x")
_OLD_STYLE: Final = 0x00420281861253
"""NBD's old-style handshake has no options, and QEMU uses it for an export without a name."""
_HAS_FLAGS, _CAN_FLUSH = 1, 4
_SECTOR: Final = 512
_ERASED: Final = 0xFF
_FLUSH_AFTER_S: Final = 0.02
"""The firmware writes a variable in dozens of tiny steps and never flushes, so one flush follows each burst."""


class Flash:
    """The content of the flash memory, and the writes that its volume does not have yet.

    The firmware programs one byte at a time: it fills erased bytes with a new variable, and then commits it by clearing
    further bits in a state byte. Only a commit can complete a guest's request, so a write to erased bytes may wait for
    the next one. The order of writes is kept, so the volume always looks like flash memory after a power cut.
    """

    def __init__(self, content: bytes, volume: StateVolume) -> None:
        self.content = bytearray(content)
        self.is_durable = True
        self._volume = volume
        self._waiting: list[tuple[int, bytes]] = []

    def write(self, offset: int, data: bytes) -> None:
        before = self.content[offset : offset + len(data)]
        self.content[offset : offset + len(data)] = data
        self.is_durable = False
        if self._waiting and (self._waiting[-1][0], len(self._waiting[-1][1])) == (offset, len(data)):
            self._waiting.pop()
        self._waiting.append((offset, data))
        if len(data) > _SECTOR or not _changes_only_erased_bytes(before, data):
            self.store(flush=False)

    def store(self, *, flush: bool) -> None:
        """Return once the volume has all writes."""

        def work(reconnected: bool) -> None:
            # After a new connection everything is written, because the server may have lost unflushed writes.
            for offset, data in [(0, bytes(self.content))] if reconnected else self._waiting:
                self._volume.write(offset, data)
            if flush:
                self._volume.flush()

        self._volume.persistently(work)
        self._waiting.clear()
        self.is_durable = flush


def _changes_only_erased_bytes(before: bytes | bytearray, after: bytes) -> bool:
    difference = int.from_bytes(before, "little") ^ int.from_bytes(after, "little")
    if not difference:
        return True
    first, last = ((difference & -difference).bit_length() - 1) // 8, (difference.bit_length() - 1) // 8
    return all(byte == _ERASED for byte in before[first : last + 1])


def serve_variables(guest: socket.socket, volume: StateVolume, template: Path) -> None:
    """Serve QEMU until it disconnects. Raises `OSError` or `GuestEnded`."""
    content = template.read_bytes()
    if volume.is_exported:  # Otherwise the content arrives with the migration, and QEMU then writes all of it.
        content = volume.persistently(lambda _: _load(volume, content))
    flash = Flash(content, volume)
    guest.sendall(_GREETING.pack(wire.SERVER_MAGIC, _OLD_STYLE, len(content), _HAS_FLAGS | _CAN_FLUSH))
    while True:
        if not flash.is_durable and not select.select([guest], [], [], _FLUSH_AFTER_S)[0]:
            flash.store(flush=True)
        magic, _, command, cookie, offset, count = wire.REQUEST.unpack(receive(guest, wire.REQUEST.size))
        if (
            magic != wire.REQUEST_MAGIC
            or offset + count > len(content)
            or command not in (wire.READ, wire.WRITE, wire.FLUSH)
        ):
            return
        if command == wire.WRITE:
            flash.write(offset, receive(guest, count))
        elif command == wire.FLUSH and not flash.is_durable:
            flash.store(flush=True)
        data = flash.content[offset : offset + count] if command == wire.READ else b""
        guest.sendall(wire.REPLY.pack(wire.REPLY_MAGIC, 0, cookie) + data)


def _load(volume: StateVolume, template: bytes) -> bytes:
    """Return the stored variables. A blank volume is initialized, its header last, so that a crash leaves it blank."""
    stored = volume.read(0, len(template))
    if any(stored[:_SECTOR]):
        return stored
    for offset, data in ((_SECTOR, template[_SECTOR:]), (0, template[:_SECTOR])):
        volume.write(offset, data)
        volume.flush()
    return template
