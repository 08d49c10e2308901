"""Non-blocking line-based I/O on a stream socket.

The keeper serves all its sockets in one loop that must never be late. So reads are small, and a peer that does not read
or sends an overlong line is disconnected.
"""

import socket
from typing import Final

READ_BYTES: Final = 4096


class Disconnected(Exception):
    """The peer closed the connection or exceeded a limit."""


class LineSocket:
    """A non-blocking socket that sends and receives lines.

    ``max_line_bytes`` limits incoming lines, and ``max_unsent_bytes`` the buffer for a slow reader. ``received`` is the
    already read start of the next line.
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
        """Return the file descriptor, or -1 if the socket is closed."""
        return self._sock.fileno()

    @property
    def received(self) -> bytes:
        """The start of an incomplete line."""
        return bytes(self._received)

    @property
    def wants_to_write(self) -> bool:
        """Whether `flush` has something to do."""
        return bool(self._unsent)

    def receive(self) -> list[bytes]:
        """Read once and return the completed lines. Raises `Disconnected`."""
        try:
            data = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return []
        except OSError as error:
            raise Disconnected(str(error)) from error
        if not data:
            raise Disconnected("the peer closed the connection")
        first, *others = data.split(b"\n")
        self._received += first
        if len(self._received) > self._max_line_bytes:
            raise Disconnected(f"received a line of more than {self._max_line_bytes} bytes")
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
            raise Disconnected("the peer does not read")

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
        self._sock.close()
