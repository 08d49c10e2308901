"""A connection that is reset before its TLS handshake has its descriptor closed exactly once."""

import asyncio
import gc
import os
import select
import socket
import struct
from pathlib import Path

import aiohappyeyeballs
import pytest
import uvloop

import plasmacloud
from plasmacloud.base.pki import init_authority
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.common.http_api.http_session import open_session
from plasmacloud.rpc import tls_dial
from plasmacloud.rpc.client import channel
from plasmacloud.rpc.limits import ChannelOptions
from plasmacloud.rpc.status import RpcError
from support.wait import DEADLINE_S, wait_until_async


def reset_connection():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as theirs:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert select.select([ours], [], [], DEADLINE_S)[0]
    ours.setblocking(False)
    return ours


async def dial_peer(connection, tls, _monkeypatch):
    await tls_dial.secure(connection, asyncio.Protocol(), tls)


async def dial_server(connection, tls, monkeypatch):
    waiting = [connection]

    async def connect(*_):
        if not waiting:
            raise ConnectionRefusedError
        return waiting.pop()

    monkeypatch.setattr(channel, "connect_monitored", connect)
    client = channel.Channel("127.0.0.1", 1, tls=tls, options=ChannelOptions(tls_handshake_timeout_s=DEADLINE_S))
    try:
        await client.unary("/any/Method", b"", timeout=DEADLINE_S)
    finally:
        await client.close()


async def fetch_url(connection, tls, monkeypatch):
    async def connect(*, addr_infos, socket_factory, **_):
        number = connection.detach()
        created = socket_factory(addr_infos[0]) if socket_factory else socket.socket()
        created.close()
        return type(created)(fileno=number)

    monkeypatch.setattr(aiohappyeyeballs, "start_connection", connect)
    async with open_session() as session:
        await session.get("https://127.0.0.1:1/", ssl=tls.context)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("dial", [dial_peer, dial_server, fetch_url])
def test_a_reset_connection_does_not_close_the_next_file_with_its_number(run, dial, tmp_path, monkeypatch):
    init_authority(tmp_path / "pki")
    tls = ClientTls(TlsFiles(authority=tmp_path / "pki" / "ca.crt"), check_server_name=False)

    async def main():
        with (tmp_path / "log").open("wb") as file:
            connection = reset_connection()
            number = connection.fileno()
            with pytest.raises((OSError, RpcError)) as caught:
                await dial(connection, tls, monkeypatch)
            await wait_until_async(lambda: not os.path.lexists(f"/proc/self/fd/{number}"))
            os.dup2(file.fileno(), number)
        del connection, caught
        await asyncio.sleep(0)
        gc.collect()
        with os.fdopen(number, "wb") as file:
            file.write(b"still open")

    run(main())
    assert (tmp_path / "log").read_bytes() == b"still open"


def test_every_http_connector_of_the_product_has_a_socket_factory():
    package = Path(plasmacloud.__file__).parent
    sources = (path.read_text() for path in package.rglob("*.py") if not path.is_relative_to(package / "lab"))
    calls = [line for source in sources for line in source.splitlines() if "aiohttp.TCPConnector(" in line]
    assert calls
    assert [line for line in calls if "socket_factory=" not in line] == []
