"""The HTTP client sends a request at most once, and says whether a failed request may have been executed."""

import asyncio
import contextlib

import pytest

from plasmacloud.base.process import free_ports
from plasmacloud.common.http_api.http_client import fetch, parse_url, reusing_connections
from plasmacloud.common.http_api.http_download import download
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.lab.engine.http_connection import HttpLink
from support.wait import DEADLINE_S

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@contextlib.asynccontextmanager
async def server(reply):
    """Answer each request with ``reply`` and close the connection. Yields the URL and the request heads received."""
    heads = []

    async def serve(reader, writer):
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(reply)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}", heads


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "POST"])
@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"", "the connection closed before the response was complete"),
        (OK[:-1], "the connection closed before the response was complete"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "the response is not valid HTTP"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 11, "the response has more than 10 bytes"),
    ],
)
def test_a_failed_request_is_not_repeated(method, reply, reason):
    async def run():
        async with server(reply) as (url, heads):
            with pytest.raises(HttpFailed, match=reason) as caught:
                await fetch(method, parse_url(url), timeout_s=DEADLINE_S, max_answer_bytes=10)
            assert (caught.value.sent, len(heads)) == (True, 1)

    asyncio.run(run())


def test_a_refused_connection_means_that_nothing_was_sent():
    with pytest.raises(HttpFailed, match="connection refused") as caught:
        asyncio.run(fetch("PUT", parse_url(f"127.0.0.1:{free_ports(1)[0]}"), timeout_s=DEADLINE_S))
    assert not caught.value.sent


def test_the_target_keeps_its_escapes_and_a_redirect_is_returned():
    async def run():
        async with server(b"HTTP/1.1 307 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n") as (url, heads):
            answer = await fetch("GET", parse_url(url).below("/a/../%2F%7e b?x=%20"), timeout_s=DEADLINE_S)
            assert (answer.status, answer.headers["location"]) == (307, "/b")
            assert [head.split("\r\n")[0] for head in heads] == ["GET /a/../%2F%7e%20b?x=%20 HTTP/1.1"]

    asyncio.run(run())


def test_a_download_that_ends_early_fails():
    async def run():
        async with server(OK[:-1]) as (url, _), download(url) as body:
            return [part async for part in body.parts()]

    with pytest.raises(HttpFailed, match="closed before the response was complete"):
        asyncio.run(run())


def test_a_persistent_connection_that_the_server_closed_is_opened_again():
    closed_by_client = asyncio.Queue()

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK)
        writer.write_eof()
        closed_by_client.put_nowait(await reader.read())
        writer.close()

    async def run():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
            link = HttpLink("127.0.0.1", listener.sockets[0].getsockname()[1])
            for _ in range(3):
                assert (await link.request("GET", "/", timeout=DEADLINE_S)).body == b"ok"
                assert await asyncio.wait_for(closed_by_client.get(), DEADLINE_S) == b""
            link.drop()

    asyncio.run(run())


def test_connections_are_reused_only_on_request():
    connections = []

    async def serve(reader, writer):
        connections.append(writer)
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(OK)

    async def fetch_twice(url):
        for _ in range(2):
            assert (await fetch("GET", url, timeout_s=DEADLINE_S)).body == b"ok"

    async def run():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
            url = parse_url(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}")
            async with reusing_connections(idle_s=DEADLINE_S):
                await fetch_twice(url)
            assert len(connections) == 1
            await fetch_twice(url)
            assert len(connections) == 3

    asyncio.run(run())
