"""The streams of a cluster, as an API server relays them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import aiohttp
import msgspec
from websockets.asyncio.client import ClientConnection

from plasmacloud.cli.common.cloud.api_connection import ApiConnection
from plasmacloud.cli.common.cloud.api_mirror import ApiHealth, ApiMirror
from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth
from plasmacloud.cli.common.cloud.transport import ANSWER_S, ApiRefused, Query
from plasmacloud.client.errors import Unavailable
from plasmacloud.identity.api_paths import at
from plasmacloud.operations.api.state import ConsoleLocation, Part
from plasmacloud.vmc.model.bad_blocks import DISK_BYTES_HEADER, UNVERIFIED_HEADER
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.storage.shared.images.volume_io import ExportSource


class _Download:
    """A disk that arrives as one stream, in the form of an `ExportSource` with the single volume ""."""

    incremental: frozenset[str] = frozenset()

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.sizes = {"": int(response.headers[DISK_BYTES_HEADER])}
        self.unverified: tuple[str, ...] = ("",) * (UNVERIFIED_HEADER in response.headers)
        self.bad_ranges: dict[str, list[tuple[int, int]]] = {}
        self._content = response.content
        self._position = 0

    async def extents(self, volume: str, *, changed: bool = False) -> list[tuple[int, int]]:
        return [(0, self.sizes[volume])]

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        assert offset == self._position, "a download is read in order"
        try:
            async with asyncio.timeout(ANSWER_S):
                data = await self._content.readexactly(length)
                if offset + length == self.sizes[volume]:
                    self.bad_ranges[volume] = msgspec.json.decode(
                        await self._content.read(), type=list[tuple[int, int]]
                    )
        except (TimeoutError, asyncio.IncompleteReadError, aiohttp.ClientError, msgspec.MsgspecError):
            raise Unavailable("the download of the disk was interrupted", hint="run the command again") from None
        self._position += length
        return data


class RemoteCloud(Cloud):
    """A cluster of which the user can reach only the API."""

    _api: ApiConnection

    def __init__(self, api: ApiConnection) -> None:
        self._api = api

    def mirror(self, *parts: Part, vm: str = "") -> contextlib.AbstractAsyncContextManager[ApiMirror]:
        return ApiMirror(self._api, parts, vm).opened()

    @contextlib.asynccontextmanager
    async def follow_health(self) -> AsyncIterator[LiveHealth]:
        async with self.mirror("health") as mirror:
            yield ApiHealth(mirror)

    async def locate(self, vm: str, *, last: bool = False) -> VmLocation:
        location = await self._api.get(at("vms", vm, "location"), ConsoleLocation, {"last": last})
        address = "the API" if location.reachable else ""
        return VmLocation(location.host, address, location.over, location.screen, network=location.network)

    @contextlib.asynccontextmanager
    async def open_disk(self, vm: str, snapshot: str, disk: str) -> AsyncIterator[tuple[ExportSource, str]]:
        query: Query = {"snapshot": snapshot, "skip_bad_blocks": True}
        async with self._api.stream(at("vms", vm, "disks", disk, "content"), query) as response:
            yield _Download(response), ""

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> ClientConnection:
        try:
            return await self._api.open_socket(f"{at('vms', vm)}/{what}")
        except ApiRefused as refused:
            if refused.kind in ("conflict", "not-found"):
                raise NoConsole(str(refused), hint=refused.hint) from None
            raise
