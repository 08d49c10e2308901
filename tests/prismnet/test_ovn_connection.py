"""The JSON-RPC client against a TLS server that is slow, refuses it or disconnects, on both event loops."""

import asyncio
import json
import socket
import ssl
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.tls import TlsFiles
from plasmacloud.prismnet.connection import Connection
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError
from support.wait import DEADLINE_S

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Server:
    """Serves one connection for each call of `answer` or `reset`."""

    def __init__(self, listener, files):
        self.listener, self.files, self.released = listener, files, threading.Event()
        self.address = Address(*listener.getsockname())
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(files.certificate, files.key)

    def answer(self):
        plain = self.listener.accept()[0]
        plain.settimeout(DEADLINE_S)
        assert self.released.wait(DEADLINE_S)
        with self.context.wrap_socket(plain, server_side=True) as connection:
            method = json.loads(connection.recv(4096))["method"]
            connection.sendall(json.dumps({"id": 0, "result": method, "error": None}).encode())

    def reset(self):
        with self.listener.accept()[0] as plain:
            plain.settimeout(DEADLINE_S)
            plain.recv(1)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def certificate(directory):
    pki.init_authority(directory)
    pki.issue(directory, "ovn", ["ovn.invalid"])
    return TlsFiles.of(directory, "ovn")


@pytest.fixture
def server(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield Server(listener, certificate(tmp_path / "pki"))


def test_a_handshake_that_is_slower_than_one_call_serves_a_later_call(run, server, monkeypatch):
    monkeypatch.setattr("plasmacloud.prismnet.connection._HANDSHAKE_S", 30)

    async def calls():
        rpc = JsonRpc(server.address, server.files)
        with pytest.raises(OvnError, match="no answer"):
            await rpc.call("first", timeout=0.5)
        server.released.set()
        try:
            return await rpc.call("second", timeout=DEADLINE_S)
        finally:
            rpc.close()

    with ThreadPoolExecutor() as threads:
        served = threads.submit(server.answer)
        assert run(calls()) == "second"
        served.result()


def test_a_failed_handshake_names_its_cause_and_the_next_call_reconnects(run, server, tmp_path):
    server.released.set()

    async def calls():
        rpc, stranger = JsonRpc(server.address, server.files), JsonRpc(server.address, certificate(tmp_path / "other"))
        with pytest.raises(OvnError, match="certificate verify failed"):
            await stranger.call("refused", timeout=DEADLINE_S)
        with pytest.raises(OvnError, match=r"reset|closed"):
            await rpc.call("reset", timeout=DEADLINE_S)
        try:
            return await rpc.call("answered", timeout=DEADLINE_S)
        finally:
            rpc.close()

    with ThreadPoolExecutor(1) as thread:
        for step in (server.answer, server.reset, server.answer):
            thread.submit(step)
        assert run(calls()) == "answered"


def test_an_internal_error_of_the_transport_is_a_connection_error(run):
    async def read():
        connection = Connection()
        connection.connection_lost(RuntimeError("the handler is closed"))
        await connection.read()

    with pytest.raises(ConnectionError, match="connection closed"):
        run(read())
