"""Asks hosts and storage servers for the measurements that they keep in memory."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

import msgspec
from websockets.exceptions import WebSocketException

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.usage.samples import UsageReport
from plasmacloud.vmc.model.drive_load import LOAD_OPTION, LoadReport
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.service.host_connection import connect_to_host
from plasmacloud.vmc.storage.shared.nbd import handshake
from plasmacloud.vmc.storage.shared.nbd.client import greeted
from plasmacloud.vmc.storage.shared.tls import PoolTls, address_of

_ANSWER_S: Final = 3.0


async def ask_hosts(
    inventory: Inventory, names: Iterable[str], tls: TlsFiles | None, history_of: str = "", period_s: float = 0.0
) -> dict[str, UsageReport]:
    """Return the reports of those hosts that are alive and answer. See `UsageSampler.report`."""
    reports: dict[str, UsageReport] = {}
    path = f"/v1/usage?history={history_of}&period={period_s:.0f}"

    async def ask(place: VmLocation) -> None:
        with contextlib.suppress(NoConsole, OSError, WebSocketException, msgspec.DecodeError):
            async with asyncio.timeout(_ANSWER_S), await connect_to_host(place, path, tls) as host:
                reports[place.host] = msgspec.json.decode(await host.recv(), type=UsageReport)

    places = [
        VmLocation(name, host.record.console, tls=host.record.tls)
        for name in names
        if (host := inventory.hosts.get(name)) and host.lease is not None and host.record and host.record.console
    ]
    await asyncio.gather(*map(ask, places))
    return reports


async def ask_servers(servers: Iterable[DiskServer], tls: TlsFiles | None, period_s: float) -> dict[str, LoadReport]:
    """Return the reports of those built-in storage servers that answer. One of release 0.7.0 refuses the request."""
    reports: dict[str, LoadReport] = {}
    pool_tls = PoolTls.for_client(tls)

    async def ask(server: DiskServer) -> None:
        with contextlib.suppress(OSError, EOFError, ConfigError, msgspec.DecodeError):
            async with asyncio.timeout(_ANSWER_S), greeted(address_of(server), pool_tls) as (reader, writer):
                request = handshake.ask(LOAD_OPTION, msgspec.json.encode(period_s))
                reply = await handshake.run_async(request, reader.readexactly, writer.write)
                reports[server.name] = msgspec.json.decode(reply, type=LoadReport)

    await asyncio.gather(*(ask(server) for server in servers if not server.backend))
    return reports
