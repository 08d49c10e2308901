"""The image endpoints of a pool's other storage servers."""

import contextlib
from collections.abc import Awaitable, Callable, Collection

import msgspec

from plasmacloud.client import Client
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer, decode_record
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from plasmacloud.vmc.storage.shared.tls import PoolTls, TlsMissing


class Peers:
    """The other servers of ``pool``, as seen by the server named ``server``."""

    def __init__(self, client: Client, pool: str, server: str, tls: PoolTls) -> None:
        self._client = client
        self._pool = pool
        self._server = server
        self._tls = tls

    async def fetch(self, copy: Callable[[ImageEndpoint], Awaitable[None]], among: Collection[str] = ()) -> None:
        """Call ``copy`` with one online server after the other, or only with those named, until it succeeds.

        Raises the last server's `ImageRefused`, and `ClientError`.
        """
        refusal = ImageRefused("no server that has it is online")
        for endpoint in await self.online():
            if not among or endpoint.server in among:
                try:
                    return await copy(endpoint)
                except ImageRefused as error:
                    refusal = error
        raise refusal

    async def online(self) -> list[ImageEndpoint]:
        endpoints = []
        for kv in await self._client.get(f"{IMAGE_SERVERS}{self._pool}/", prefix=True):
            with contextlib.suppress(msgspec.MsgspecError, TlsMissing):
                peer = decode_record(kv.value, ImageServer)
                if peer.server not in ("", self._server):
                    endpoints.append(
                        ImageEndpoint(peer.address, self._tls.context() if peer.tls else None, peer.server)
                    )
        # Each server begins with its successor, so that they do not all ask the same one.
        return sorted(endpoints, key=lambda each: (each.server < self._server, each.server))
