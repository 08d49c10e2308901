"""The server and application that all control APIs share refuse a request before they have buffered it."""

import contextlib
import http.client
import socket
import subprocess
import sys

import pytest

from support.memory_cap import memory_cap
from support.wait import DEADLINE_S

SERVER = """
import socket, sys
from litestar import post
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.uvicorn_server import HttpServer

@post("/")
async def count(data: list[int]) -> int:
    return len(data)

app = make_application(title="", description="", routes=[count], values={}, max_body_bytes=256 << 10)
HttpServer(app, None).run(sockets=[socket.socket(fileno=int(sys.argv[1]))])
"""
HEAD = b"POST / HTTP/1.1\r\nHost: x\r\n"
VALID = HEAD + b"Content-Length: 2\r\n\r\n[]"


def status_of(address, start, more_mib=0):
    with socket.create_connection(address, DEADLINE_S) as connection:
        with contextlib.suppress(ConnectionError):  # The server may close the connection after its answer.
            for piece in [start] + [b"x" * (1 << 20)] * more_mib:
                connection.sendall(piece)
        return int(connection.recv(12)[9:])


@pytest.fixture(scope="module")
def server():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        with subprocess.Popen([sys.executable, "-c", SERVER, str(descriptor)], pass_fds=[descriptor]) as process:
            try:
                assert status_of(listener.getsockname(), VALID) == 201
                yield process.pid, listener.getsockname()
            finally:
                process.kill()


@pytest.mark.parametrize(
    ("start", "status"),
    [
        (b"GET /?", 400),
        (HEAD + b"Cookie: ", 400),
        (HEAD + b"Content-Length: 999999999\r\n\r\n", 413),
        (HEAD + b"Transfer-Encoding: chunked\r\n\r\nfffffff\r\n", 413),
    ],
    ids=["url", "header", "body", "chunked"],
)
def test_a_request_that_exceeds_the_servers_memory_is_refused(server, start, status):
    pid, address = server
    with memory_cap(32 << 20, pid):
        assert status_of(address, start, 64) == status
        assert status_of(address, VALID) == 201


def test_the_refusal_of_a_body_states_the_limit(server):
    with contextlib.closing(http.client.HTTPConnection(*server[1], timeout=DEADLINE_S)) as connection:
        connection.request("POST", "/", headers={"Content-Length": "999999"})
        assert b"limit of 256" in connection.getresponse().read()
