"""The API's WebSocket routes, over TLS on both sides, in front of scripted console servers."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.http11 import Request, Response

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.vmc.api.app import make_app
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import HostRecord, Owner, Phase, VmSpec, encode_record
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

VM = "web@shop"
CONSOLE = f"/v1/vms/{VM}/console"


class Relay:
    """An API server with a shared token. Its hosts send the path that they were asked for, and then echo."""

    def __init__(self, client: Client, url: str, tls: ClientTls) -> None:
        self.client, self._url, self._tls = client, url, tls
        self.viewers: set[ServerConnection] = set()

    def open(self, path: str, token: str = "secret") -> connect:
        headers = {"Authorization": f"Bearer {token}"}
        return connect(self._url + path, ssl=self._tls.context, additional_headers=headers, proxy=None)

    async def refusal(self, path: str, token: str = "secret") -> tuple[int, str]:
        with pytest.raises(InvalidStatus) as refused:
            await self.open(path, token)
        response = refused.value.response
        return response.status_code, json.loads(response.body or "{}").get("detail", "")

    async def place(self, host: str, phase: Phase = Phase.RUNNING) -> None:
        await self.client.put(records.OWNERS + VM, encode_record(Owner(uuid="u", generation=1, phase=phase, host=host)))

    async def guest(self, viewer: ServerConnection) -> None:
        assert viewer.request is not None
        self.viewers.add(viewer)
        try:
            await viewer.send(viewer.request.path.encode())
            async for typed in viewer:
                await viewer.send(typed)
        finally:
            self.viewers.discard(viewer)


def _position(_connection: ServerConnection, _request: Request, response: Response) -> None:
    response.headers["console-position"] = "7"


@contextlib.asynccontextmanager
async def _relay(store: Store, directory: Path) -> AsyncIterator[Relay]:
    pki.init_authority(directory)
    pki.issue(directory, "n1", ["127.0.0.1"])
    files = TlsFiles.of(directory, "n1")
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(DEADLINE_S))
        client = await stack.enter_async_context(Client(store.endpoints, timeout=DEADLINE_S))
        listener = stack.enter_context(bind(Address("127.0.0.1", 0)))
        address = Address(*listener.getsockname())
        relay = Relay(
            client, f"wss://{address}", ClientTls(TlsFiles(None, None, files.authority), protocols=("http/1.1",))
        )
        context = ServerTls(files, require_client=True, protocols=("http/1.1",)).context
        hosts = await stack.enter_async_context(
            serve(relay.guest, "127.0.0.1", 0, ssl=context, process_response=_position)
        )
        console = f"127.0.0.1:{next(iter(hosts.sockets)).getsockname()[1]}"
        alike = {"incarnation": "i", "boot_id": "b", "accelerator": "tcg", "qemu": "7", "cpus": 1, "memory_mib": 1}
        for name in ("h1", "h2"):
            record = HostRecord(name=name, console=console, tls=True, **alike)
            await client.put(records.HOSTS + name, encode_record(record))
        await client.put(records.VMS + VM, encode_record(VmSpec(name=VM, uuid="u", image="ticker")))
        await relay.place("h1")
        access = Access(listen=address, token="secret", tls=TlsFiles(files.certificate, files.key))
        http = HttpServer(make_app(client, Waits(), access, pool_tls=files), access.tls)
        serving = asyncio.create_task(http.serve(sockets=[listener]))
        try:
            yield relay
        finally:
            http.stop()
            await serving


async def _closed(viewer: ClientConnection) -> tuple[int, str]:
    with pytest.raises(ConnectionClosed) as closed:
        await viewer.recv()
    assert closed.value.rcvd is not None
    return closed.value.rcvd.code, closed.value.rcvd.reason


def test_a_viewer_types_after_another_has_left_and_resumes_after_a_move(vm_store: Store, tmp_path: Path) -> None:
    async def use() -> None:
        async with _relay(vm_store, tmp_path) as relay:
            async with relay.open(f"{CONSOLE}?last=9&greeting=true") as first:
                assert json.loads(await first.recv()) == {"host": "h1", "position": 7}
                assert await first.recv() == f"{CONSOLE}?last=9&run=0&once=0".encode()
                async with relay.open(f"{CONSOLE}?host=h1&from=7") as second:
                    assert await second.recv() == f"{CONSOLE}?from=7&once=0".encode()
                await wait_until_async(lambda: len(relay.viewers) <= 1, "the second viewer has left")
                await first.send(b"\x1b\xff")
                assert await first.recv() == b"\x1b\xff"
                await relay.place("h2")  # The old host stays silent, as one without power does.
                assert await _closed(first) == (4000, f"{VM} has moved to h2")
            async with relay.open(f"{CONSOLE}?host=h1&from=7") as again:
                assert again.response is not None
                assert again.response.headers["console-host"] == "h2"
                assert await again.recv() == f"{CONSOLE}?run=1&once=0".encode(), "the offset was one of h1"
                await relay.client.delete(records.VMS + VM)
                assert await _closed(again) == (1000, f"{VM} was deleted")

    asyncio.run(use())


def test_a_refused_handshake_says_why(vm_store: Store, tmp_path: Path) -> None:
    async def use() -> None:
        async with _relay(vm_store, tmp_path) as relay:
            for what in ("console", "screen", "screenshot", "ports/22"):
                assert await relay.refusal(f"/v1/vms/{VM}/{what}", "guess") == (401, "the token is wrong")
            assert await relay.refusal("/v1/vms/other/console") == (404, "there is no VM other")
            assert (await relay.refusal(f"{CONSOLE}?from=-1"))[0] == 400
            assert await relay.refusal("/livez") == (403, ""), "an ordinary route is no WebSocket"
            await relay.place("", Phase.STOPPED)
            assert await relay.refusal(CONSOLE) == (409, f"{VM} is stopped")
            assert not relay.viewers

    asyncio.run(use())


def test_a_console_is_closed_when_its_viewer_is_no_longer_admitted(vm_store, tmp_path, monkeypatch):
    async def use():
        async with _relay(vm_store, tmp_path) as relay, relay.open(CONSOLE) as viewer:
            await viewer.recv()
            monkeypatch.setattr("plasmacloud.vmc.api.console_routes.still_admitted", lambda *_, **__: False)
            assert "permission was withdrawn" in (await _closed(viewer))[1]

    monkeypatch.setattr("plasmacloud.vmc.api.console_routes._CHECK_EVERY_S", 0.05)
    asyncio.run(use())
