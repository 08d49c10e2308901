"""A site's API server: the real coordinator, and a model of the routes that the other site calls.

Frames on a TCP connection replace HTTPS and WebSockets. The first frame has the method, the URL and the secret.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.common.http_api.http_client import Url
from plasmacloud.sim.kernel import Kernel, Machine, current_process
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.sites import operations, pairing, peer
from plasmacloud.vmc.sites.coordinator import coordinate
from plasmacloud.vmc.sites.local_disk import open_disk_channel
from plasmacloud.vmc.sites.records import SiteError, linked_vms

_PORT = 8080
_SILENCE_S = 20.0
"""The pings of a WebSocket detect a dead link after about this time."""


class _Frames:
    delay_s = reset_share = 0.0

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def send(self, frame: bytes) -> None:
        await asyncio.sleep(self.delay_s)
        if current_process().kernel.rng.random() < self.reset_share:
            raise ConnectionResetError("the link has failed")
        await self._writer.drain()
        self._writer.write(len(frame).to_bytes(4) + frame)

    async def recv(self, *, decode: bool = False) -> bytes:
        try:
            async with asyncio.timeout(_SILENCE_S):
                return await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4)))
        except EOFError:
            raise ConnectionResetError("the connection was closed") from None


class SiteApi:
    """The API server of one site, on a machine of its own."""

    def __init__(self, machine: Machine, connect: Callable[[], Client]) -> None:
        self.machine, self._connect = machine, connect
        self.address = pairing.new_address((f"http://{machine.address}:{_PORT}",), "", pinned=True)

    def start(self) -> None:
        if self.machine.is_on and not self.machine.processes:
            self.machine.spawn("api", self._run)

    async def _run(self) -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, PlasmaError):
                await _answer(client, _Frames(reader, writer))

        client = self._connect()
        await asyncio.start_server(serve, self.machine.address, _PORT)
        await coordinate(client, None, lambda _: asyncio.sleep(0, ()))


async def _answer(client: Client, frames: _Frames) -> None:
    method, url, _, secret = (await frames.recv()).decode().split()
    if method == "POST":
        await pairing.accept(client, secret, msgspec.json.decode(await frames.recv(), type=pairing.PairingOffer))
        await frames.send(b"{}")
        return
    await pairing.check_peer(client, secret)
    if url.startswith("http"):
        await frames.send(msgspec.json.encode(await operations.read_report(client, InventoryReader())))
    elif spec := next((it for it, _ in linked_vms(await read_inventory(client)) if url.endswith(it.uuid)), None):
        async with open_disk_channel(client, None, spec) as disk:
            while True:
                await disk.send(await frames.recv())
                await frames.send(await disk.receive())


@contextlib.asynccontextmanager
async def _connect(
    url: str, additional_headers: Mapping[str, str], method: str = "GET", **_options: object
) -> AsyncIterator[_Frames]:
    reader, writer = await asyncio.wait_for(asyncio.open_connection(urlsplit(url).hostname, _PORT), _SILENCE_S / 2)
    with contextlib.closing(writer):
        frames = _Frames(reader, writer)
        await frames.send(f"{method} {url} {additional_headers['authorization']}".encode())
        yield frames


async def _fetch(
    method: str, url: Url, body: bytes | None, headers: Mapping[str, str], timeout_s: float, **_options: object
) -> object:
    try:
        async with asyncio.timeout(timeout_s), _connect(url.text, headers, method) as frames:
            if body is not None:
                await frames.send(body)
            return SimpleNamespace(status=200, body=await frames.recv())
    except OSError as error:
        raise SiteError(f"the other site does not answer: {error}") from None


def set_link(kernel: Kernel, delay_s: float = 0.0, reset_share: float = 0.0) -> None:
    """Delay each frame, and break the connection at a share of them."""
    kernel.patch(_Frames, "delay_s", delay_s)
    kernel.patch(_Frames, "reset_share", reset_share)


def install(kernel: Kernel) -> None:
    kernel.patch(peer, "fetch", _fetch)
    kernel.patch(peer, "connect", _connect)
    kernel.patch(peer.Peer, "_tls", None)
