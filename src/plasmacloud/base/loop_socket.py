"""Sockets for ``create_connection(sock=...)``, whose descriptors are closed exactly once.

uvloop takes the descriptor at once, but disowns the Python object only if the transport survives its first write. After
an early reset, the garbage collector would close that number again, when it belongs to another connection or a file.
"""

import socket
from typing import Any


class _LoopSocket(socket.socket):
    """The garbage collector never closes it, so it leaks if the loop refuses its arguments before it adopts it."""

    def __del__(self) -> None:
        self.detach()


def for_loop(connection: socket.socket) -> socket.socket:
    """Return what to pass as ``sock`` in place of ``connection``. Only the loop may close it, even on failure."""
    passed = _LoopSocket(connection.family, connection.type, connection.proto, connection.detach())
    passed.setblocking(False)
    return passed


def new_loop_socket(info: tuple[int, int, int, str, tuple[Any, ...]]) -> socket.socket:
    """Create such a socket for a result of ``getaddrinfo``. Each aiohttp connector needs this ``socket_factory``."""
    return _LoopSocket(*info[:3])
