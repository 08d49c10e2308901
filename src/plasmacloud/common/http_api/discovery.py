"""Servers announce their URLs in the store, so that a client that knows one identity server finds all others."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.logging import get_logger
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.client import ClientError, Txn, put
from plasmacloud.control.level_census import API_LEVELS

if TYPE_CHECKING:
    from plasmacloud.client import Client

PREFIX: Final = store_keys.LIVE_APIS
"""The prefix of the announcements; the service and the URL follow."""
API: Final = "api"
IDENTITY: Final = "identity"
_TTL_S: Final = 600
"""An announcement outlives its server by this long, so that a login during a restart still learns of the server."""
_RETRY_S: Final = 2.0

log = get_logger("api")


class KnownServers(msgspec.Struct, frozen=True, kw_only=True):
    """The URLs of the servers that have run in the last ten minutes. The host 0.0.0.0 means that of the request."""

    api: tuple[str, ...] = ()
    identity: tuple[str, ...] = ()


@contextlib.asynccontextmanager
async def announced(client: "Client", service: str, url: str) -> AsyncIterator[None]:
    """Announce a server for the duration of the block. While the store is down, keep trying in the background."""
    key = f"{PREFIX}{service}/{url}"

    async def renew(lease: int) -> int:
        """Renew the lease, or announce the server under a new one. Return the lease, or 0 after a failure."""
        try:
            if lease:
                await client.lease_keep_alive(lease)
            else:
                lease = (await client.lease_grant(_TTL_S)).id
                level = put(f"{API_LEVELS}{service}/{url}", str(LEVEL), lease=lease)
                await client.txn(Txn().then(put(key, url, lease=lease), level))
        except ClientError as error:
            log.debug("cannot announce this server; retrying", problem=str(error))
            return 0
        return lease

    async def keep(lease: int) -> None:
        while True:
            await asyncio.sleep(_TTL_S / 4 if lease else _RETRY_S)
            lease = await renew(lease)

    task = asyncio.create_task(keep(await renew(0)))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def read_servers(client: "Client") -> KnownServers:
    """Return the announced servers. Raises `ClientError`."""
    found = await client.get(PREFIX, prefix=True, serializable=True)

    def urls(service: str) -> tuple[str, ...]:
        return tuple(
            kv.value.decode(errors="replace") for kv in found if kv.key.startswith(f"{PREFIX}{service}/".encode())
        )

    return KnownServers(api=urls(API), identity=urls(IDENTITY))
