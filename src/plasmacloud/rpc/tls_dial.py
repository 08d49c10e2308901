"""TLS dialling in two steps: the TCP connection, then the handshake.

With a shared deadline, an unreachable host, which must be redialled several times a second, could not be told from one
with a slow handshake. As in `tls_listener`, this also lets the peer learn why its certificate was rejected.
"""

import asyncio
import socket
from functools import partial

from plasmacloud.base.loop_socket import for_loop
from plasmacloud.base.staggered_race import AllFailed, first_of
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.tls_errors import AlertCallback, describe_tls_error
from plasmacloud.rpc.tls_listener import write_final_bytes


async def connect(host: str, port: int) -> socket.socket:
    """Open a TCP connection to the first address of ``host`` that accepts one. Raises OSError."""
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
    """Run the TLS handshake and hand the connection to ``protocol``. Raises OSError.

    The socket is closed on failure or cancellation. The host name is not verified, so the caller must check the peer's
    certificate itself.
    """
    context, passed = tls.context, for_loop(connection)
    AlertCallback(lambda alert, _: write_final_bytes(passed, alert))
    try:
        await asyncio.get_running_loop().create_connection(
            lambda: protocol, sock=passed, ssl=context, server_hostname=""
        )
    except ConnectionError as error:
        raise ConnectionError(f"{describe_tls_error(error)}; check that the peer uses TLS on this port") from error
