"""Forward a local port to a WebSocket of a VM, for `plasma vm screen` and `forward`."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Iterable

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, WebSocketException

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.vm.local_peer import own_users, peer_user
from plasmacloud.vmc.host.agent.websocket_relay import relay


def listen(ports: Iterable[int]) -> socket.socket:
    """Listen on the first free loopback port in ``ports``. Raises `ConfigError` if none is free."""
    problem = ""
    for port in ports:
        try:
            listener = socket.create_server(("127.0.0.1", port))
        except OSError as error:
            problem = f"127.0.0.1:{port}: {os.strerror(error.errno or 0)}"
        else:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Connections inherit this.
            return listener
    raise ConfigError(f"cannot listen on {problem}", hint="choose another port")


def why_closed(error: ConnectionClosed) -> str:
    """Return the reason that the host gave for closing the connection."""
    return safe(error.rcvd.reason) if error.rcvd is not None and error.rcvd.reason else "the connection broke"


async def forward_connections(listener: socket.socket, reach: Callable[[], Awaitable[ClientConnection]]) -> None:
    """Relay this user's connections until cancelled. Each one locates the VM again, as it may have moved."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            ends = writer.get_extra_info("sockname"), writer.get_extra_info("peername")
            user = await asyncio.to_thread(peer_user, *ends) if all(ends) else None
            if user not in own_users():
                origin = "whose user is unknown" if user is None else f"of another local user (ID {user})"
                errors.say(f"refused a connection {origin}")
                return
            async with await reach() as host:
                await relay(host, reader, writer)
                if host.close_code not in (None, 1000, 1001):
                    errors.say(f"forwarded connection closed: {safe(host.close_reason or 'connection lost')}")
        except (PlasmaError, OSError, WebSocketException) as error:
            errors.say(f"cannot forward a connection: {safe(str(error))}")
        finally:
            writer.close()

    # From Python 3.12 on, `serve_forever` and `async with` would wait for the last connection to end by itself.
    with contextlib.closing(await asyncio.start_server(serve, sock=listener)):
        await asyncio.Event().wait()
