"""TLS connections reach the listener that has their export, with no more rights than their certificate gives."""

import contextlib
import os
import socket
from types import SimpleNamespace

import pytest
from volume_files import opened

from plasmacloud.base.address import Address
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.vmc.guest_certificates import GuestAuthority
from plasmacloud.vmc.model.grants import GRANT_OPTION
from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import dial
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.routing import ConnectionPipe, disk_of
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S


@pytest.fixture
def server(tmp_path):
    """Yield a main listener with one worker each for ``web`` and ``db``. It always guesses the latter."""
    init_authority(tmp_path / "pki")
    issue(tmp_path / "pki", "n1", ["127.0.0.1"])
    machine, authority = TlsFiles.of(tmp_path / "pki", "n1"), GuestAuthority(tmp_path / "guests.pem")
    (tmp_path / "web.pem").write_bytes(b"".join(authority.issue("web")))
    guest = TlsFiles(tmp_path / "web.pem", tmp_path / "web.pem", machine.authority)
    address, pipes, workers, (group, _) = Address("127.0.0.1", free_ports(1)[0]), {}, {}, opened(tmp_path)
    with contextlib.ExitStack() as stack:
        main = stack.enter_context(contextlib.closing(NbdListener(address, DiskTls(machine))))
        main.router = SimpleNamespace(route=lambda name: pipes.get(disk_of(name, pipes)), guess=lambda: pipes["db"])
        main.options[GRANT_OPTION] = bytes.upper
        for disk in ("web", "db"):
            worker = workers[disk] = stack.enter_context(contextlib.closing(NbdListener(None, DiskTls(machine))))
            ends = socket.socketpair(type=socket.SOCK_SEQPACKET)
            stack.callback(ends[0].shutdown, socket.SHUT_RDWR)
            pipes[disk], back = map(ConnectionPipe, ends)
            worker.exports[f"{disk}.g1"] = DiskExport(f"{disk}.g1", group, guest=disk)
            worker.router = SimpleNamespace(
                route=lambda name, disk=disk, back=back: None if disk_of(name, [disk]) else back, guess=lambda: None
            )
            worker.trust_guests_of([authority.certificate])
            worker.accept_from(back, is_routed=True)
            main.accept_from(pipes[disk], is_routed=False)
        yield SimpleNamespace(address=address, machine=machine, guest=guest, workers=workers)


def ask(channel, option, data=b""):
    channel.send(wire.OPTION.pack(wire.OPTION_MAGIC, option, len(data)), data)
    while True:
        _, _, kind, length = wire.OPTION_REPLY.unpack(channel.read(wire.OPTION_REPLY.size))
        channel.read(length)
        if kind != wire.REP_INFO:
            return kind


def select(channel, export, option=wire.OPT_GO):
    return ask(channel, option, len(export).to_bytes(4) + export + bytes(2))


@contextlib.contextmanager
def unannounced(server, files):
    """Yield a connection that has begun TLS as QEMU and release 0.3.0 do, without naming its export."""
    connection = socket.create_connection((server.address.host, server.address.port))
    with contextlib.closing(Channel(connection, DEADLINE_S)) as channel:
        channel.read(wire.GREETING.size)
        channel.send(wire.FIXED_NEWSTYLE.to_bytes(4))
        assert select(channel, b"web.g1") == wire.ERR_TLS_REQUIRED
        assert ask(channel, wire.OPT_STARTTLS) == wire.REP_ACK
        channel.start_tls(ClientTls(files, protocols=()).context, server.address.host)
        yield channel


def write_and_read(channel):
    data = os.urandom(300 << 10)
    for command, payload in ((wire.WRITE, data), (wire.READ, b"")):
        channel.send(wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, command, 1, 0, len(data)), payload)
        assert wire.REPLY.unpack(channel.read(wire.REPLY.size)) == (wire.REPLY_MAGIC, 0, 1)
    assert channel.read(len(data)) == data


def test_a_relayed_guest_reaches_only_its_own_export_until_the_fence(server):
    with unannounced(server, server.guest) as channel:
        assert select(channel, b"web.g1", wire.OPT_INFO) == wire.REP_ACK
        assert select(channel, b"db.g1") == wire.ERR_UNKNOWN
        assert ask(channel, GRANT_OPTION) == wire.ERR_UNSUPPORTED
        assert select(channel, b"web.g1") == wire.REP_ACK
        write_and_read(channel)
        server.workers["web"].exports["web.g1"].cut()
        with pytest.raises(ConnectionError):
            channel.read(1)


def test_machines_of_earlier_releases_reach_the_main_listener(server):
    with unannounced(server, server.machine) as channel:
        assert ask(channel, GRANT_OPTION) == GRANT_OPTION
        assert select(channel, b"pulse") == wire.REP_ACK


def test_an_announced_connection_is_not_relayed_and_supersedes_one_that_was_accepted_earlier(server):
    context = ClientTls(server.machine, protocols=()).context
    with unannounced(server, server.guest) as old, contextlib.closing(dial(server.address, "web.g1", context)) as new:
        write_and_read(new)
        assert select(old, b"web.g1") == wire.REP_ACK
        with pytest.raises(ConnectionError):
            write_and_read(old)
        server.workers["db"].close()
        write_and_read(new)
