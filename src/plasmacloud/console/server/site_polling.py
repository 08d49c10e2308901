"""Polls the replication of buckets and metrics, but only while the page of the second site is open."""

import asyncio
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.console.server.live import LivePages
from plasmacloud.operations.api.site_services import read_services

_INTERVAL_S: Final = 5.0


async def poll_services(client: Client, live: LivePages, tls: TlsFiles | None) -> None:
    """Poll until cancelled. An old result is dropped, because it could understate the lag."""
    while True:
        await live.wants_services.wait()
        live.wants_services.clear()  # An open page sets it again every second.
        try:
            live.set_services(await read_services(client, tls))
        except PlasmaError:
            live.set_services(None)
        await asyncio.sleep(_INTERVAL_S)
        if not live.wants_services.is_set():
            live.set_services(None)
