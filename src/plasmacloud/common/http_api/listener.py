"""Opens the listening socket of a server."""

import errno
import os
import socket

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError

_BACKLOG = 256


def bind(address: Address) -> socket.socket:
    """Return a listening socket, or raise `ConfigError` if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Connections inherit this. Without it, a response's body waits 40 ms for the acknowledgement of its head.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.bind((address.host, address.port))
        sock.listen(_BACKLOG)
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        hint = (
            "another process listens there" if error.errno == errno.EADDRINUSE else "is it an address of this machine?"
        )
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise ConfigError(f"cannot listen on {address}: {why}", hint=hint) from None
    return sock
