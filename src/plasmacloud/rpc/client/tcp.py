"""TCP connections on which the kernel tells a slow server from a machine that is gone."""

import asyncio
import socket

from plasmacloud.rpc.client.addresses import NumericAddress


async def connect_monitored(address: NumericAddress, silence_s: float) -> socket.socket:
    """Return a connected socket that fails if the peer's kernel is silent for ``silence_s``. Raises OSError."""
    connection = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(connection, tuple(address))
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # Clients also run on other systems than Linux.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        _set_silence_limit(connection, round(silence_s * 1000))
    except BaseException:
        connection.close()
        raise
    return connection


def stop_monitoring(connection: socket.socket) -> None:
    """Leave failure detection to the protocol on top, which also tolerates a server that stops reading."""
    _set_silence_limit(connection, 0)


def _set_silence_limit(connection: socket.socket, limit_ms: int) -> None:
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, limit_ms > 0)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)
