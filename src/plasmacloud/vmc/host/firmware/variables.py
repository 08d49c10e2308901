"""Serves a guest's UEFI variable store to QEMU over NBD, and writes each change through to its volume."""

import select
import socket
import struct
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.firmware import state_volume as nbd
from plasmacloud.vmc.host.firmware.state_volume import StateVolume, receive

_GREETING: Final = struct.Struct(">8sQQI124x")
_OLD_STYLE: Final = 0x00420281861253
"""NBD's old-style handshake has no options, and QEMU uses it for an export without a name."""
_HAS_FLAGS, _CAN_FLUSH = 1, 4
_SECTOR: Final = 512
_FLUSH_AFTER_S: Final = 0.02
"""The firmware writes a variable in dozens of tiny steps and never flushes, so one flush follows each burst."""


def serve_variables(guest: socket.socket, volume: StateVolume, template: Path) -> None:
    """Serve QEMU until it disconnects. Raises `OSError` or `GuestEnded`."""
    flash = bytearray(template.read_bytes())
    if volume.is_exported:  # Otherwise the content arrives with the migration, and QEMU then writes all of it.
        flash = bytearray(volume.persistently(lambda _: _load(volume, bytes(flash))))

    def store(offset: int, count: int, *, flush: bool) -> None:
        def work(reconnected: bool) -> None:
            if reconnected:  # The previous server may have lost unflushed writes.
                volume.write(0, bytes(flash))
            elif count:
                volume.write(offset, bytes(flash[offset : offset + count]))
            if flush:
                volume.flush()

        volume.persistently(work)

    guest.sendall(_GREETING.pack(b"NBDMAGIC", _OLD_STYLE, len(flash), _HAS_FLAGS | _CAN_FLUSH))
    dirty = False
    while True:
        if dirty and not select.select([guest], [], [], _FLUSH_AFTER_S)[0]:
            store(0, 0, flush=True)
            dirty = False
        magic, _, command, cookie, offset, count = nbd.REQUEST.unpack(receive(guest, nbd.REQUEST.size))
        if magic != nbd.REQUEST_MAGIC or offset + count > len(flash) or command not in (nbd.READ, nbd.WRITE, nbd.FLUSH):
            return
        if command == nbd.WRITE:
            flash[offset : offset + count] = receive(guest, count)
            store(offset, count, flush=False)
            dirty = True
        elif command == nbd.FLUSH and dirty:
            store(0, 0, flush=True)
            dirty = False
        data = flash[offset : offset + count] if command == nbd.READ else b""
        guest.sendall(nbd.REPLY.pack(nbd.REPLY_MAGIC, 0, cookie) + data)


def _load(volume: StateVolume, template: bytes) -> bytes:
    """Return the stored variables. A blank volume is initialized, its header last, so that a crash leaves it blank."""
    stored = volume.read(0, len(template))
    if any(stored[:_SECTOR]):
        return stored
    for offset, data in ((_SECTOR, template[_SECTOR:]), (0, template[:_SECTOR])):
        volume.write(offset, data)
        volume.flush()
    return template
