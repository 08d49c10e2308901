"""An in-process gRPC client, used by the gateway for streaming calls.

It connects over a socket pair, so these calls get the same flow control, limits and teardown as any other.
"""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Final

from plasmacloud.base.loop_socket import for_loop
from plasmacloud.rpc.client.addresses import NumericAddress
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.client.connection import ClientConnection
from plasmacloud.rpc.deadlines import DeadlineWheel
from plasmacloud.rpc.limits import ChannelOptions
from plasmacloud.rpc.server.connection import ServerConnection

if TYPE_CHECKING:
    from plasmacloud.rpc.server.server import Server

_NO_KEEPALIVE: Final = ChannelOptions(keepalive_interval_s=None, stream_keepalive_interval_s=None)


class LocalChannel(Channel):
    """A `Channel` whose connection does not leave the process."""

    def __init__(self, server: Server, client_name: str = "") -> None:
        """``client_name`` is the name in the client certificate of the original HTTP request."""
        super().__init__("127.0.0.1", 0, options=_NO_KEEPALIVE)
        self._server = server
        self._client_name = client_name
        self._ends = 0

    def _accept(self) -> ServerConnection:
        connection = ServerConnection(self._server)
        connection.client_name = self._client_name
        return connection

    async def _dial(self, address: NumericAddress, wheel: DeadlineWheel, limit: asyncio.Timeout) -> ClientConnection:
        loop = asyncio.get_running_loop()
        ours, theirs = socket.socketpair()
        self._ends += 1
        self._server.local_ends += 1
        try:
            for each in (ours, theirs):
                each.setblocking(False)
            await loop.connect_accepted_socket(self._accept, theirs)
            _, connection = await loop.create_unix_connection(
                lambda: ClientConnection(self, self.limits, self.options, wheel), sock=for_loop(ours)
            )
        except BaseException:
            ours.close()
            theirs.close()
            raise
        try:
            await connection.established
        except BaseException:
            connection.abort()
            raise
        return connection

    async def close(self) -> None:
        await super().close()
        self._server.local_ends -= self._ends
        self._ends = 0
