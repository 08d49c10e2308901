"""The keeper leaves no connection behind when it stops asking for grants."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

from plasmacloud.base import pki
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.nbd.client import greeted
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.tls_credentials import TlsCredentials
from support.wait import DEADLINE_S


def test_a_tls_connection_to_a_stalled_server_does_not_outlive_its_event_loop(tmp_path, monkeypatch):
    monkeypatch.setattr("plasmacloud.vmc.storage.shared.nbd.client.ANSWER_S", DEADLINE_S)
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "n1", ["127.0.0.1"])
    files = TlsFiles.of(tmp_path, "n1")

    def accept_and_stall(listener):
        listener.settimeout(DEADLINE_S)
        connection, _ = listener.accept()
        connection.sendall(bytes(wire.GREETING.size))
        connection.recv(4 + 2 * wire.OPTION.size, socket.MSG_WAITALL)
        connection.sendall(2 * wire.OPTION_REPLY.pack(0, 0, wire.REP_ACK, 0))
        return ServerTls(files, protocols=()).context.wrap_socket(connection, server_side=True)

    async def connect(port):
        async with greeted(f"nbds://127.0.0.1:{port}", PoolTls(TlsCredentials(files, tmp_path / "tls"))) as streams:
            await asyncio.wrap_future(accepted)
            return streams[1].get_extra_info("socket")

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        accepted = threads.submit(accept_and_stall, listener)
        client_socket = asyncio.run(connect(listener.getsockname()[1]))
        with accepted.result():
            assert client_socket.fileno() == -1
