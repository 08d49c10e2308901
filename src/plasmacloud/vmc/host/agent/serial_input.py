"""Input to a guest's serial port.

QEMU's socket is open only during typing, because while it is open the guest may block until this process reads.
QEMU discards unread input when the socket closes, so the socket stays open while a slow guest catches up.
"""

import asyncio
import contextlib
import fcntl
import struct
import termios
from typing import Final

from plasmacloud.base.logging import get_logger

_IDLE_S: Final = 0.5
_STALLED_S: Final = 10.0

log = get_logger("agent")


class SerialInput:
    """Sends all viewers' input to one guest's serial port through QEMU's socket at ``path``."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._turn = asyncio.Lock()
        self._writer: asyncio.StreamWriter | None = None
        self._reading: asyncio.Task[None] | None = None
        self._closing: asyncio.TimerHandle | None = None

    async def type(self, data: bytes) -> None:
        """Send input to the guest. It is lost if the guest stops reading for ten seconds."""
        async with self._turn:
            if self._closing is not None:
                self._closing.cancel()
            try:
                async with asyncio.timeout(_STALLED_S):
                    if self._writer is None:
                        reader, self._writer = await asyncio.open_unix_connection(self._path)
                        self._reading = asyncio.create_task(_discard(reader))
                    self._writer.write(data)
                    await self._writer.drain()
            except OSError as error:  # TimeoutError is one
                log.debug("console input was lost", socket=self._path, problem=str(error))
                self.close()
            else:
                self._closing = asyncio.get_running_loop().call_later(_IDLE_S, self._close_once_read)

    @property
    def in_use(self) -> bool:
        """Whether input was sent a moment ago, so that an echo is likely."""
        return self._writer is not None

    def close(self) -> None:
        """Close the input socket. Idempotent."""
        if self._writer is not None and self._reading is not None:
            self._reading.cancel()
            self._writer.close()
            self._writer = None

    def _close_once_read(self, unread_before: int = 0, stalled_s: float = 0.0) -> None:
        unread = 0 if self._writer is None else _unread(self._writer)
        stalled_s = stalled_s + _IDLE_S if unread == unread_before else 0.0
        if unread and stalled_s < _STALLED_S:
            self._closing = asyncio.get_running_loop().call_later(_IDLE_S, self._close_once_read, unread, stalled_s)
        else:
            self.close()


def _unread(writer: asyncio.StreamWriter) -> int:
    """Return the size of the buffers that the peer has not finished reading."""
    if writer.is_closing():
        return 0
    answer = fcntl.ioctl(writer.get_extra_info("socket").fileno(), termios.TIOCOUTQ, struct.pack("i", 0))
    return int(struct.unpack("i", answer)[0]) + writer.transport.get_write_buffer_size()


async def _discard(reader: asyncio.StreamReader) -> None:
    """Read and discard guest output, which also goes to the console log."""
    with contextlib.suppress(OSError):
        while await reader.read(1 << 16):
            pass
