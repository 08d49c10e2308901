"""The server follows the NBD specification. The client is libnbd, except for what libnbd cannot send or observe."""

import contextlib
import shutil
import socket
import struct
import subprocess
import textwrap

import pytest
from replica_rig import DATA, Replicas
from volume_files import SIZE, opened

from plasmacloud.base.address import Address
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.agent.tls import HostTls, Run, open_authority
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S


@pytest.fixture
def served(tmp_path):
    with Replicas(tmp_path, 2) as replicas:
        replicas.link(1)
        replicas.listener.exports["web.g1"] = DiskExport("web.g1", replicas.group, guest="a" * 32)
        yield replicas


def libnbd(address, script, before=""):
    """Run a script whose handle ``h`` is in the option phase, and return the words that it prints."""
    if not shutil.which("nbdsh"):
        pytest.skip("this needs nbdsh (python3-libnbd)")
    connect = f"h.set_opt_mode(True); h.set_export_name('web.g1'); h.connect_tcp('{address.host}', '{address.port}')"
    argv = [shutil.which("nbdsh"), "-c", f"{before}\n{connect}\n{textwrap.dedent(script)}"]
    # The bindings belong to the system's Python.
    result = subprocess.run(argv, env={"PATH": "/usr/bin:/bin"}, capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


def test_the_exports_of_guests_are_listed(served):
    script = "h.opt_list(lambda name, _: print(name)); h.opt_info(); print(h.get_size()); h.opt_abort()"
    assert libnbd(served.address, script) == ["web.g1", str(SIZE)]


def test_over_tls_a_guest_lists_only_its_own_export_and_disconnects_cleanly(tmp_path):
    init_authority(tmp_path / "pki")
    issue(tmp_path / "pki", "n1", ["127.0.0.1"])
    machine, address = TlsFiles.of(tmp_path / "pki", "n1"), Address("127.0.0.1", free_ports(1)[0])
    export = Export(uuid="", generation=1, name="web.g1", tls=True)
    credentials = HostTls("n1", machine, tmp_path, required=True).for_disk(Run("web", "a" * 32, 1), export)
    with contextlib.closing(NbdListener(address, DiskTls(machine))) as listener:
        listener.trust_guests_of([open_authority(machine, tmp_path).certificate])
        for name, guest in (("web.g1", "a" * 32), ("db.g1", "b" * 32)):
            listener.exports[name] = DiskExport(name, opened(tmp_path)[0], guest=guest)
        before = f"h.set_tls(nbd.TLS_REQUIRE); h.set_tls_certificates({str(tmp_path / credentials['dir'])!r})"
        script = "h.opt_list(lambda name, _: print(name)); h.opt_go(); h.shutdown(); print(h.aio_is_closed())"
        assert libnbd(address, script, before) == ["web.g1", "True"]


def test_requests_that_are_outstanding_at_a_disconnect_are_answered(served):
    script = """
        h.opt_go()
        data = nbd.Buffer.from_bytearray(bytearray(b"x" * 512))
        cookies = [h.aio_pwrite(data, 512 * n, flags=nbd.CMD_FLAG_FUA * (n % 2)) for n in range(30)] + [h.aio_flush()]
        h.shutdown()
        print(*map(h.aio_command_completed, cookies))
    """
    assert libnbd(served.address, script) == ["True"] * 31
    assert served.intact(b"x" * 512 * 30 + DATA[512 * 30 :]) == [True, True]


def test_zeros_with_no_hole_are_allocated_on_every_replica(served):
    libnbd(
        served.address, f"h.opt_go(); h.zero({SIZE}, 0); h.zero({2 * CHUNK_BYTES}, 0, nbd.CMD_FLAG_NO_HOLE); h.flush()"
    )
    assert [path.stat().st_blocks * 512 // CHUNK_BYTES for path in served.paths] == [2, 2]
    assert served.intact(bytes(SIZE)) == [True, True]


def test_requests_past_the_end_get_the_specified_errors(served):
    script = """
        h.opt_go()
        h.set_strict_mode(0)
        for request, argument in ((h.pwrite, b"xx"), (h.zero, 2), (h.pread, 2), (h.trim, 2)):
            try:
                request(argument, h.get_size() - 1)
            except nbd.Error as error:
                print(error.errno)
    """
    assert libnbd(served.address, script) == ["ENOSPC", "ENOSPC", "EINVAL", "EINVAL"]
    assert served.intact() == [True, True]


def test_malformed_options_are_refused_and_an_abort_is_acknowledged(served):
    with contextlib.closing(Channel(socket.create_connection(served.address), DEADLINE_S)) as channel:
        channel.read(wire.GREETING.size)
        channel.send(struct.pack(">I", wire.FIXED_NEWSTYLE))
        for option, data, reply in (
            (wire.OPT_LIST, b"x", wire.ERR_INVALID),
            (wire.OPT_GO, struct.pack(">I", 99) + b"web.g1", wire.ERR_INVALID),
            (wire.OPT_ABORT, b"", wire.REP_ACK),
        ):
            channel.send(wire.OPTION.pack(wire.OPTION_MAGIC, option, len(data)), data)
            assert wire.OPTION_REPLY.unpack(channel.read(wire.OPTION_REPLY.size))[1:] == (option, reply, 0)
        with pytest.raises(ConnectionError):
            channel.read(1)
