"""Timeouts do not make a client add to the load of a server that is merely slow."""

import asyncio
import contextlib
import socket

import pytest
import uvloop
from scripted import PUT, answer, ignore, scripted

from plasmacloud.base import pki
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.link import Link
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import Execution, RpcError
from support.wait import DEADLINE_S

SHORT_S = 0.05


async def put(link, timeout):
    """Return what is known about the execution of one write."""
    try:
        await link.call(PUT, b"", connect_within=timeout, timeout=timeout, metadata=())
    except RpcError as error:
        return error.executed
    return Execution.ANSWERED


async def time_out_once(link, server):
    """Make one successful write and one that times out, and return the server's end of their connection."""
    calls = []
    server.script = lambda call, _: (calls.append(call), answer(call))
    assert await put(link, DEADLINE_S) is Execution.ANSWERED
    connection = calls[-1].connection
    server.script = lambda call, _: ignore(call)
    await asyncio.sleep(0.002)  # The next call must begin after the last response, on a coarse clock too.
    assert await put(link, SHORT_S) is Execution.UNKNOWN
    return connection


@contextlib.asynccontextmanager
async def linked_server():
    async with scripted(None) as (server,):
        host, port = server.endpoint.split(":")
        link = Link(Endpoint(host, int(port)), connect_timeout=DEADLINE_S)
        try:
            yield link, server
        finally:
            await link.close()


def test_repeated_timeouts_replace_the_connection_only_once():
    async def main():
        async with linked_server() as (link, server):
            assert len({await time_out_once(link, server) for _ in range(5)}) == 2

    asyncio.run(main())


def test_no_write_is_sent_until_a_silent_connection_responds_or_is_replaced():
    async def main():
        async with linked_server() as (link, server):
            await time_out_once(link, server)
            frozen = await time_out_once(link, server)
            frozen.transport.pause_reading()
            assert await put(link, SHORT_S) is Execution.NOT_EXECUTED
            frozen.abort()
            assert await time_out_once(link, server) is not frozen

    asyncio.run(main())


def test_timeouts_cause_no_tls_handshake_with_a_reachable_server(tmp_path):
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "n1", ["127.0.0.1"])
    files, table, connections = TlsFiles.of(tmp_path, "n1"), ServiceTable(), set()
    table.unary("/test/Echo", lambda call, _: (connections.add(call.connection), call.reply(b"")))

    async def main():
        server = Server(table)
        host, port = await server.start("127.0.0.1", 0, tls=ServerTls(files))
        link = Link(Endpoint(host, port, secure=True), connect_timeout=DEADLINE_S, tls=ClientTls(files))
        for _ in range(2):
            await link.call("/test/Echo", b"", connect_within=DEADLINE_S, timeout=DEADLINE_S, metadata=())
            stream = await link.open("/test/Echo", connect_within=DEADLINE_S)
            stream.close(silent=True)
        await link.close()
        await server.close(0.0)

    asyncio.run(main())
    assert len(connections) == 1


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_tls_handshake_outlives_the_calls_that_wait_for_it(run):
    async def main(port):
        link = Link(Endpoint("127.0.0.1", port, secure=True), connect_timeout=1.5, tls=ClientTls(TlsFiles()))
        for _ in range(2):
            assert await put(link, 1.6) is Execution.NOT_EXECUTED
        await link.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(main(listener.getsockname()[1]))
        listener.setblocking(False)
        listener.accept()[0].close()
        with pytest.raises(BlockingIOError):
            listener.accept()
