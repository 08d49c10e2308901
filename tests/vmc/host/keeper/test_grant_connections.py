"""The keeper reuses its connections for grants, and leaves none behind."""

import asyncio
import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ServerTls, TlsFiles
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.model.grants import GRANT_OPTION
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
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


def test_requests_for_grants_share_connections_within_the_servers_limit_of_options():
    address, holder = Address("127.0.0.1", free_ports(1)[0]), GrantHolder(PoolTls())

    async def main():
        for number in range(50):
            assert await holder._exchange(str(address), b"%d" % number) == b"%d" % number
        await holder._ask_while_wanted()

    with contextlib.closing(NbdListener(address)) as listener:
        listener.options[GRANT_OPTION] = lambda request: request
        with mock.patch.object(listener, "_admit", wraps=listener._admit) as admit:
            asyncio.run(main())
    assert admit.call_count == 2
