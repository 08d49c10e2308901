"""A blocking TCP connection, with optional TLS, that one thread reads and any thread writes."""

import contextlib
import io
import itertools
import socket
import ssl
import threading
from typing import Any, Final

_BUFFER_BYTES: Final = 128 << 10
_JOIN_BELOW_BYTES: Final = 64 << 10
_numbers: Final = itertools.count(1)


class Channel:
    """Methods raise ``OSError``; a closed connection is a ``ConnectionError``."""

    def __init__(self, connection: socket.socket, handshake_s: float) -> None:
        self.number = next(_numbers)
        """A later connection has a higher number."""
        self.peer = ""
        """The address that was dialled."""
        self.has_queries = False
        """Whether the dialled server has acknowledged `wire.OPT_QUERIES`."""
        self._socket = connection
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.settimeout(handshake_s)
        self._tls: _Tls | None = None
        self._reader: io.BufferedReader[Any] = io.BufferedReader(_Plain(connection), _BUFFER_BYTES)
        self._sending = threading.Lock()
        self._closing = threading.Lock()

    @property
    def is_encrypted(self) -> bool:
        return self._tls is not None

    @property
    def peer_certificate(self) -> bytes | None:
        """The peer's verified DER certificate, or None without TLS."""
        return None if self._tls is None else self._tls.peer_certificate

    def start_tls(self, context: ssl.SSLContext, server_hostname: str | None = None) -> None:
        """Negotiate TLS, as the client if ``server_hostname`` is given. Buffered plaintext is discarded."""
        self._tls = _Tls(self._socket, context, server_hostname)
        self._reader = io.BufferedReader(self._tls, _BUFFER_BYTES)

    def end_handshake(self) -> None:
        """Remove the timeout. From here on, the owner ends a wait with `shut_down`."""
        self._socket.settimeout(None)

    def read(self, count: int) -> bytes:
        data = self._reader.read(count)
        if len(data) != count:
            raise ConnectionResetError("the connection was closed")
        return data

    def send(self, header: bytes, payload: bytes | bytearray = b"") -> None:
        """Send both parts without interleaving another thread's message."""
        parts = (header + payload,) if len(payload) < _JOIN_BELOW_BYTES else (header, payload)
        with self._sending:
            for part in parts:
                self._socket.sendall(part if self._tls is None else self._tls.encrypt(part))

    def end_tls(self) -> None:
        """Tell the peer that the TLS session ends here, if there is one."""
        if self._tls is not None:
            with self._sending:
                self._socket.sendall(self._tls.close_notify())

    def shut_down(self) -> None:
        """Make all current and future reads and sends fail. This never blocks."""
        with self._closing, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the socket. Only the reading thread may do so, because the descriptor can be reused at once."""
        self.shut_down()
        with self._sending, self._closing:
            self._socket.close()


class _Plain(io.RawIOBase):
    def __init__(self, connection: socket.socket) -> None:
        self._receive = connection.recv_into

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._receive(buffer)


class _Tls(io.RawIOBase):
    """TLS in memory. OpenSSL allows one call at a time, so the socket is read and written outside of it."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, server_hostname: str | None) -> None:
        self._socket = connection
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname is None, server_hostname)
        self._lock = threading.Lock()
        self._received = memoryview(bytearray(_BUFFER_BYTES))
        while True:
            try:
                self._session.do_handshake()
                self.peer_certificate = self._session.getpeercert(binary_form=True)
                return
            except ssl.SSLWantReadError:
                pass
            finally:
                if self._outgoing.pending:
                    connection.sendall(self._outgoing.read())
            self._receive()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while True:
            with self._lock:
                if self._incoming.pending or self._session.pending():
                    try:
                        return self._session.read(len(buffer), buffer)  # type: ignore[return-value]
                    except ssl.SSLWantReadError:
                        pass
            self._receive()

    def encrypt(self, data: bytes | bytearray) -> bytes:
        with self._lock:
            self._session.write(data)
            return self._outgoing.read()

    def close_notify(self) -> bytes:
        with self._lock:
            with contextlib.suppress(ssl.SSLWantReadError):  # The peer's reply is not awaited.
                self._session.unwrap()
            return self._outgoing.read()

    def _receive(self) -> None:
        count = self._socket.recv_into(self._received)
        if not count:
            raise ConnectionResetError("the connection was closed")
        with self._lock:
            self._incoming.write(self._received[:count])
