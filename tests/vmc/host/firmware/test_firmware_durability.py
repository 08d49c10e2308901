"""A guest gets no reply from its TPM or its flash before the state behind that reply would survive a power cut."""

import contextlib
import errno
import socket
from unittest import mock

import msgspec
import pytest

from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.firmware import state_volume, tpm, variables
from plasmacloud.vmc.storage.shared.nbd import wire


class Server:
    """Replaces the NBD connection of a volume. A request can be made to fail, which loses the unflushed writes."""

    def __init__(self, size_bytes):
        self.cached, self.durable = bytearray(size_bytes), bytes(size_bytes)
        self.failures, self.torn_states, self._output = [], [], b""

    def send(self, request):
        _, _, command, _, offset, length = wire.REQUEST.unpack_from(request)
        fails = self.failures[:1] == [command]
        self._output = wire.REPLY.pack(wire.REPLY_MAGIC, errno.EIO * fails, 0)
        if fails:
            self.failures, self.cached = [], bytearray(self.durable)
        elif command == wire.FLUSH:
            self.durable = bytes(self.cached)
        elif command == wire.READ:
            self._output += self.cached[offset : offset + length]
        else:
            self.cached[offset : offset + length] = data = bytes(request[wire.REQUEST.size :])
            self.torn_states.append(self.durable[:offset] + data[:512] + self.durable[offset + 512 :])
        return len(request)

    def recv(self, count):
        data, self._output = self._output[:count], self._output[count:]
        return data


@pytest.fixture
def connect(tmp_path, monkeypatch):
    (location := tmp_path / "location").write_bytes(
        msgspec.json.encode(state_volume.Location("pool:1", "export", False))
    )
    monkeypatch.setattr(state_volume, "handshake", mock.Mock())
    monkeypatch.setattr(state_volume, "_CHECK_EVERY_S", 0)
    monkeypatch.setattr(state_volume, "socket", network := mock.Mock())

    def connect(server):
        network.create_connection.return_value = contextlib.nullcontext(mock.Mock(send=server.send, recv=server.recv))
        return state_volume.StateVolume("state", location, TlsFiles(), ours)

    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield connect


@pytest.mark.parametrize("failure", [None, wire.WRITE, wire.FLUSH])
def test_a_tpm_replies_only_after_its_state_is_durable_and_never_overwrites_the_last_one(
    tmp_path, connect, monkeypatch, failure
):
    server, file, seen = Server(tpm.TPM_BYTES), tmp_path / "state", []
    states = [bytes([number]) * 2000 for number in (1, 2, 3)]

    def replies():
        for state in states:
            file.write_bytes(state)
            server.failures = [failure]
            yield b"reply"
        yield b""

    guest, swtpm = mock.MagicMock(), mock.MagicMock()
    swtpm.recv.side_effect = replies()
    guest.sendall = lambda _: seen.append(
        [tpm.newest_state(it).data for it in (server.torn_states[-1], server.durable)]
    )
    monkeypatch.setattr(tpm, "select", mock.Mock(select=lambda *_: [[swtpm]]))
    tpm._relay_commands(guest, swtpm, tpm._Saver(connect(server), file))
    assert seen == [[b"", states[0]], states[:2], states[1:]]


@pytest.mark.parametrize("failure", [None, wire.WRITE, wire.FLUSH])
@pytest.mark.parametrize("trigger", ["flush", "pause"])
def test_uefi_variables_are_durable_after_a_flush_or_a_pause(tmp_path, connect, monkeypatch, trigger, failure):
    server, template, durable = Server(1024), b"t" * 1024, []
    (tmp_path / "template").write_bytes(template)

    def requests():
        assert server.durable == template
        assert all(state == template or not state[0] for state in server.torn_states), "the header is written last"
        server.failures = [failure]
        yield from (wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, wire.WRITE, 1, 512, 512), b"v" * 512)
        yield wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, wire.FLUSH if trigger == "flush" else wire.READ, 2, 0, 0)
        yield bytes(wire.REQUEST.size)

    guest = mock.Mock(recv=mock.Mock(side_effect=requests()), sendall=lambda _: durable.append(server.durable))
    monkeypatch.setattr(variables, "select", mock.Mock(select=lambda *_: [trigger == "flush"]))
    variables.serve_variables(guest, connect(server), tmp_path / "template")
    assert durable[-1] == b"t" * 512 + b"v" * 512
