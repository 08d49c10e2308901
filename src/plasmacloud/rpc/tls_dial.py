"""Dialling with TLS in two steps: the connection, then the handshake.

In one step they would share one deadline, and a host that is cut off, where a connection has to be tried anew several
times a second, could not be told from one that takes its time with the handshake. And so, as in `tls_listener`, the
other side hears why its certificate is not accepted.
"""

import asyncio
import socket
from functools import partial

from plasmacloud.base.staggered_race import AllFailed, first_of
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.tls_errors import PartingWord, describe_tls_error
from plasmacloud.rpc.tls_listener import say_goodbye


async def connect(host: str, port: int) -> socket.socket:
    """A TCP connection to the first address of the host that takes one. Raises OSError."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    try:
        return await first_of([partial(_connect_to, *each) for each in found], socket.socket.close)
    except AllFailed as failure:
        raise failure.errors[-1] from None


async def _connect_to(
    family: int, kind: int, protocol: int, _name: str, address: tuple[str, int] | tuple[str, int, int, int]
) -> socket.socket:
    connection = socket.socket(family, kind, protocol)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection


async def secure(connection: socket.socket, protocol: asyncio.Protocol, tls: ClientTls) -> None:
    """Hand the connection to the protocol, behind a handshake. Raises OSError. Cancelled or failed, it is closed.

    No name is checked: ``tls`` was made for those who look at the certificate themselves.
    """
    PartingWord(lambda alert, _: say_goodbye(connection, alert))
    try:
        await asyncio.get_running_loop().create_connection(
            lambda: protocol, sock=connection, ssl=tls.context, server_hostname=""
        )
    except ConnectionError as error:
        connection.close()
        raise ConnectionError(f"{describe_tls_error(error)}; does it speak TLS there?") from error
    except BaseException:
        connection.close()
        raise
