"""Lines over a stream socket that never blocks.

The keeper reads and writes all its sockets in one loop that must always come round in time. So little is read at a
time, and the rest waits in the kernel; whoever does not read, or sends a line without end, loses the connection.
"""

import socket
from typing import Final

READ_BYTES: Final = 4096


class Disconnected(Exception):
    """The other side has gone, or broke the rules."""


class LineSocket:
    """``max_line_bytes``: longest line taken. ``max_unsent_bytes``: what may wait for a slow reader. ``received``: the
    beginning of the next line, if that is known.
    """

    def __init__(
        self, sock: socket.socket, *, max_line_bytes: int, max_unsent_bytes: int = 1 << 22, received: bytes = b""
    ) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._max_line_bytes = max_line_bytes
        self._max_unsent_bytes = max_unsent_bytes
        self._received = bytearray(received)
        self._unsent = bytearray()

    def fileno(self) -> int:
        """For a selector; -1 when it is closed."""
        return self._sock.fileno()

    @property
    def received(self) -> bytes:
        """Of a line whose end has not come yet."""
        return bytes(self._received)

    @property
    def wants_to_write(self) -> bool:
        """Whether `flush` has something to do."""
        return bool(self._unsent)

    def receive(self) -> list[bytes]:
        """The next few lines, as far as they have arrived. Raises `Disconnected`."""
        try:
            data = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return []
        except OSError as error:
            raise Disconnected(str(error)) from error
        if not data:
            raise Disconnected("closed")
        first, *others = data.split(b"\n")
        self._received += first
        if len(self._received) > self._max_line_bytes:
            raise Disconnected(f"a line of more than {self._max_line_bytes} bytes")
        if not others:
            return []
        lines = [bytes(self._received), *others[:-1]]
        self._received = bytearray(others[-1])
        return lines

    def send(self, line: bytes) -> None:
        """Send a line, now or when the other side reads. Raises `Disconnected`."""
        self._unsent += line
        self.flush()
        if len(self._unsent) > self._max_unsent_bytes:
            raise Disconnected("does not read")

    def flush(self) -> None:
        """Send what can be sent now. Raises `Disconnected`."""
        try:
            while self._unsent:
                del self._unsent[: self._sock.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError as error:
            raise Disconnected(str(error)) from error

    def close(self) -> None:
        """Idempotent."""
        self._sock.close()
