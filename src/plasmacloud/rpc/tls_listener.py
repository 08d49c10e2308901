"""A TLS listener that reports failed handshakes.

The event loops' built-in TLS servers neither log a failed handshake nor tell the client why it failed. This listener
does both, which is most of what an operator needs to set up certificates. Each handshake uses the certificate currently
on disk. Handshakes are limited in duration and number.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from plasmacloud.base.address import Address
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ServerTls
from plasmacloud.base.tls_errors import AlertCallback, describe_tls_error, speaks_no_tls
from plasmacloud.rpc.segment_size import avoid_jumbo_frames

HANDSHAKE_S = 10.0
MAX_HANDSHAKES = 256
_LINGER_S = 1.0
_ACCEPT_RETRY_S = 0.1  # retry delay when out of file descriptors or memory

log = get_logger("rpc")


class TlsListener:
    """Accepts TLS connections on ``sockets`` until it is closed. ``address`` is the address of the first socket."""

    def __init__(
        self,
        sockets: list[socket.socket],
        tls: ServerTls,
        protocol: Callable[[], asyncio.Protocol],
        *,
        on_refused: Callable[[str, str], None],
        to_plaintext: Callable[[ssl.SSLError], bytes],
        handshake_s: float = HANDSHAKE_S,
        max_handshakes: int = MAX_HANDSHAKES,
    ) -> None:
        """Start accepting connections. Beyond ``max_handshakes`` concurrent handshakes, the oldest is dropped.

        ``on_refused(host:port, reason)`` is called when a handshake fails. ``to_plaintext`` builds the response for a
        client that does not use TLS.
        """
        self._loop = asyncio.get_running_loop()
        self._tls = tls
        self._protocol = protocol
        self._on_refused = on_refused
        self._to_plaintext = to_plaintext
        self._handshake_s = handshake_s
        self._max_handshakes = max_handshakes
        self._handshakes: dict[asyncio.Task[None], None] = {}  # oldest first
        self._sockets = sockets
        self.address: tuple[str, int] = sockets[0].getsockname()[:2]
        self._accepting = [self._loop.create_task(self._accept(sock)) for sock in sockets]

    def close(self) -> None:
        """Stop accepting and cancel pending handshakes. Established connections stay open."""
        for task in (*self._accepting, *self._handshakes):
            task.cancel()
        for sock in self._sockets:
            with suppress(OSError):
                self._loop.remove_reader(sock)
            sock.close()

    async def wait_closed(self) -> None:
        """Wait for all tasks to end after `close`."""
        tasks = [*self._accepting, *self._handshakes]
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                connection, address = await self._loop.sock_accept(listening)
            except ConnectionError:  # the client disconnected before it was accepted
                continue
            except OSError as error:
                log.warning("cannot accept connections", reason=error.strerror)
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            except Exception:  # An escaping error would leave the port bound, with nobody accepting.
                log.error("accepting a connection failed with an internal error; retrying", exc_info=True)
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if len(self._handshakes) >= self._max_handshakes:
                next(iter(self._handshakes)).cancel()
            task = self._loop.create_task(self._let_in(connection, str(Address(*address[:2]))))
            self._handshakes[task] = None
            task.add_done_callback(partial(self._ended, connection))

    def _ended(self, connection: socket.socket, task: "asyncio.Task[None]") -> None:
        self._handshakes.pop(task, None)
        if task.cancelled():
            connection.close()  # a task cancelled before its first step has not closed it
        else:
            task.result()  # pass an unexpected error to the loop's exception handler

    async def _let_in(self, connection: socket.socket, place: str) -> None:
        parted: list[socket.socket] = []
        AlertCallback(partial(self._part, connection, parted))
        try:
            await self._loop.connect_accepted_socket(
                self._protocol, connection, ssl=self._tls.latest(), ssl_handshake_timeout=self._handshake_s
            )
        except OSError as error:  # includes ssl.SSLError, ConnectionError and TimeoutError
            connection.close()
            self._on_refused(place, describe_tls_error(error))
            for last in parted:
                await self._linger(last)
        except BaseException:  # cancellation, or an unexpected error that is logged later
            connection.close()
            raise
        finally:
            for last in parted:
                last.close()

    def _part(self, connection: socket.socket, parted: list[socket.socket], alert: bytes, error: ssl.SSLError) -> None:
        with suppress(OSError):
            parted.append(connection.dup())
        write_final_bytes(connection, self._to_plaintext(error) if speaks_no_tls(error) else alert)

    async def _linger(self, connection: socket.socket) -> None:
        """Wait for the client to close the connection.

        A TLS 1.3 client sends data before it knows that it was refused. A closed socket would answer with a TCP reset,
        which makes the client discard the unread alert.
        """
        with suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(_LINGER_S):
                while await self._loop.sock_recv(connection, 65536):
                    pass


def write_final_bytes(connection: socket.socket, farewell: bytes) -> None:
    """Write final bytes directly to the socket of a connection that is about to be closed."""
    with suppress(OSError):  # the peer may already be gone
        os.write(connection.fileno(), farewell)
        connection.shutdown(socket.SHUT_WR)


async def bind(host: str, port: int, *, backlog: int) -> list[socket.socket]:
    """Return listening sockets for all addresses of ``host``. Raises OSError."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    sockets: list[socket.socket] = []
    try:
        for family, address in dict.fromkeys((family, address) for family, _, _, _, address in found):
            sock = socket.create_server(address[:2], family=family, backlog=backlog)
            sockets.append(sock)
            sock.setblocking(False)
        avoid_jumbo_frames(sockets)
    except OSError:
        for sock in sockets:
            sock.close()
        raise
    return sockets
