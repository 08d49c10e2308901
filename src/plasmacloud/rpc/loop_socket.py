"""Passes a connected socket to the event loop, so that its descriptor is closed exactly once.

uvloop takes the descriptor at once, but disowns the Python object only if the transport survives its first write. After
an early reset, the garbage collector would close that number again, when it belongs to another connection or a file.
"""

import socket


class _LoopSocket(socket.socket):
    def __del__(self) -> None:
        self.detach()


def for_loop(connection: socket.socket) -> socket.socket:
    """Return what to pass as ``sock`` in place of ``connection``. Only the loop may close it, even on failure."""
    passed = _LoopSocket(connection.family, connection.type, connection.proto, connection.detach())
    passed.setblocking(False)
    return passed
