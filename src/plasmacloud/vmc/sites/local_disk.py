"""A channel to the primary replica of a disk in this cluster."""

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service.disk_reader import Registration, find_registration, on_primary, while_registered
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ReceiveRounds, SendRounds

_REPLY_S: Final = 6 * 3600.0
"""A commit may apply a whole disk, and the next connection continues it. A lost server ends the wait earlier."""


class DiskChannel:
    """A `Channel` that takes one call at a time."""

    def __init__(self, client: Client, server: Registration, connection: Connection) -> None:
        self._client, self._server, self._connection = client, server, connection
        self._reply = b""

    async def send(self, frame: bytes) -> None:
        self._reply = await while_registered(self._client, self._server, self._connection.exchange(frame, _REPLY_S))

    async def receive(self) -> bytes:
        return self._reply


@contextlib.asynccontextmanager
async def open_disk_channel(
    client: Client, tls: TlsFiles | None, spec: VmSpec, standby: SiteLink | None = None
) -> AsyncIterator[DiskChannel]:
    """Open the disk of a source, or of a ``standby`` with this link. Raises `PlasmaError`."""
    request: SendRounds | ReceiveRounds = SendRounds(vm=spec.name, disk=spec.disk)
    if standby is not None:
        promotes = standby.role is Role.PROMOTING
        request = ReceiveRounds(vm=spec.name, disk=spec.disk, term=standby.term, promotes=promotes)
    async with contextlib.AsyncExitStack() as stack:

        async def attempt(place: ImageEndpoint, _disk: str) -> DiskChannel:
            server = await find_registration(client, spec.pool, place.server)
            connection = await stack.enter_async_context(Connection(place))
            await connection.ask(request)
            return DiskChannel(client, server, connection)

        yield await on_primary(client, spec, tls, attempt)
