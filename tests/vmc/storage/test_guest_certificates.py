"""A guest's certificate opens its own disk, and nothing else."""

import asyncio
import contextlib
import errno
import os
import socket
import stat
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from volume_files import opened

from plasmacloud.base.address import Address
from plasmacloud.base.files.machine_roster import roster_file, write_roster
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.vmc import local_disk_socket
from plasmacloud.vmc.guest_certificates import GuestAuthority
from plasmacloud.vmc.host.agent.tls import HostTls, NoCertificate, Run, open_authority
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.guest_files import remove_leftovers
from plasmacloud.vmc.host.qemu.confinement import guest_user
from plasmacloud.vmc.model.records import MigrationTarget
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.sandbox import can_become
from plasmacloud.vmc.storage.builtin.engine.channel import Channel
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import ask_option, dial
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import DEADLINE_S, wait_until

WEB, DB = Run("web", "a" * 32, 1), Run("db", "b" * 32, 1)
EXPORT = Export(uuid="", generation=1, name="x", tls=True)


@pytest.fixture
def machine(tmp_path):
    init_authority(tmp_path / "pki")
    issue(tmp_path / "pki", "n1", ["127.0.0.1"])
    return TlsFiles.of(tmp_path / "pki", "n1")


def files_of(data_dir, credentials):
    directory = data_dir / credentials["dir"]
    return TlsFiles(directory / "client-cert.pem", directory / "client-key.pem", directory / "ca-cert.pem")


def test_a_former_primary_fails_its_guests_requests_until_the_export_is_back(tmp_path, machine):
    address = Address("127.0.0.1", free_ports(1)[0])
    web = files_of(tmp_path, HostTls("n1", machine, tmp_path, required=True).for_disk(WEB, EXPORT))

    def error_of(channel, command, data=b""):
        channel.send(wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, command, 7, 0, 0 if command == wire.FLUSH else 512), data)
        return wire.REPLY.unpack(channel.read(wire.REPLY.size))[1]

    with contextlib.closing(NbdListener(address, DiskTls(machine))) as listener:
        listener.trust_guests_of([open_authority(machine, tmp_path).certificate])
        export = DiskExport("web.g1", opened(tmp_path)[0], guest=WEB.uuid)
        listener.closed_exports.note([export], reopens=False)
        with pytest.raises(OSError, match="export"):
            dial(address, "web.g1", ClientTls(machine, protocols=()).context)
        with contextlib.closing(dial(address, "web.g1", ClientTls(web, protocols=()).context)) as guest:
            errors = [error_of(guest, wire.WRITE, b"x" * 512), error_of(guest, wire.READ), error_of(guest, wire.FLUSH)]
            assert errors == [errno.EIO] * 3
            listener.exports["web.g1"] = export
            with pytest.raises(ConnectionError):
                error_of(guest, wire.READ)
        with contextlib.closing(dial(address, "web.g1", ClientTls(web, protocols=()).context)) as guest:
            assert (error_of(guest, wire.READ), guest.read(512)) == (0, bytes(512))


@pytest.mark.parametrize("closed", [False, True])
def test_a_guest_opens_only_its_own_export_and_only_while_its_host_is_known(tmp_path, machine, closed):
    if closed:
        write_roster(roster_file(machine.certificate), {"another key": "n2"})
    address = Address("127.0.0.1", free_ports(1)[0])
    web = files_of(tmp_path, HostTls("n1", machine, tmp_path, required=True).for_disk(WEB, EXPORT))

    def opens(files, export):
        try:
            dial(address, export, ClientTls(files, protocols=()).context).close()
        except OSError:
            return False
        return True

    with contextlib.closing(NbdListener(address, DiskTls(machine))) as listener:
        group, _ = opened(tmp_path)
        for name, guest in (("web.g1", WEB.uuid), ("db.g1", DB.uuid), ("web.c1", None)):
            listener.exports[name] = DiskExport(name, group, guest=guest)
        assert not opens(web, "web.g1"), "the cluster's CA, which the store trusts, has not signed it"
        other_host = GuestAuthority(tmp_path / "other.pem").certificate
        listener.trust_guests_of([other_host, "damaged", open_authority(machine, tmp_path).certificate])
        assert [name for name in listener.exports if opens(web, name)] == ["web.g1"]
        assert [opens(machine, name) for name in listener.exports] == [not closed] * 3
        listener.trust_guests_of([other_host])
        assert not opens(web, "web.g1")


def test_on_the_unix_socket_a_user_opens_only_the_exports_of_its_own_vm(tmp_path, machine, monkeypatch):
    address = Address("127.0.0.1", free_ports(1)[0])
    monkeypatch.chdir(tmp_path)

    def admit(run, other_user=False):
        return local_disk_socket.admit_guest(tmp_path, str(address), f"{run.vm}.g1", os.getuid() + other_user, run.uuid)

    def opens(export):
        with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(ConnectionError):
            client.connect(local_disk_socket.socket_path(str(address)))
            channel = Channel(client, DEADLINE_S)
            channel.read(wire.GREETING.size)
            option = wire.OPTION.pack(wire.OPTION_MAGIC, wire.OPT_EXPORT_NAME, len(export))
            channel.send(wire.FIXED_NEWSTYLE.to_bytes(4), option, export.encode())
            return bool(channel.read(8))
        return False

    local_disk_socket.create_directory(tmp_path)
    with contextlib.closing(NbdListener(address, DiskTls(machine))) as listener:
        group, _ = opened(tmp_path)
        for name, guest in (("web.g1", WEB.uuid), ("db.g1", DB.uuid), ("web.c1", None)):
            listener.exports[name] = DiskExport(name, group, guest=guest)
        listener.serve_local_guests(tmp_path, str(address))
        wait_until(lambda: admit(DB, other_user=True), "the server listens")
        assert not any(map(opens, listener.exports))
        assert admit(WEB)
        assert not admit(DB), "a second VM with the same user ID uses the network"
        assert list(filter(opens, listener.exports)) == ["web.g1"]
    wait_until(lambda: not admit(WEB), "the socket of a stopped server is not used")


def test_a_guests_certificate_is_independent_of_the_hosts(tmp_path, machine):
    tls = HostTls("n1", machine, tmp_path, required=True)
    own = tls.for_disk(WEB, EXPORT)
    assert files_of(tmp_path, own).key.read_bytes() != machine.key.read_bytes()
    stamp = tls.stamp(EXPORT)
    issue(tmp_path / "pki", "n1", ["127.0.0.1"], replace=True)
    assert tls.stamp(EXPORT) == stamp
    assert HostTls("n1", machine, tmp_path, required=True).for_disk(WEB, EXPORT) == own, "after an agent's restart"
    with pytest.raises(NoCertificate):
        HostTls("n1", TlsFiles(), tmp_path, required=False).for_disk(WEB, EXPORT)


def test_both_sides_of_a_migration_insist_on_a_tls_version_without_key_changes(tmp_path, machine):
    tls, monitor = HostTls("n1", machine, tmp_path, required=True), AsyncMock()
    monitor.execute.return_value = []
    arrival = MigrationTarget(uuid=WEB.uuid, generation=2, host="n2", tls=True, guest_ca=tls.target_ca)
    asyncio.run(tls.add_for_source(monitor, SimpleNamespace(**WEB._asdict(), pid=0), arrival))
    asyncio.run(tls.add_for_target(monitor, WEB, tls.target_ca))
    source, target, _ = (call.args[1] for call in monitor.execute.call_args_list if call.args[0] == "object-add")
    assert source["priority"] == target["priority"] == "NORMAL:-VERS-ALL:+VERS-TLS1.2"
    disk = tls.for_disk(WEB, EXPORT)
    assert disk["id"] != source["id"]
    assert "priority" not in disk


def test_credentials_end_with_their_guest(tmp_path, machine):
    data_dir = DataDir(tmp_path / "host")
    tls = HostTls("n1", machine, data_dir.path, required=True)
    web, db = (files_of(data_dir.path, tls.for_disk(run, EXPORT)) for run in (WEB, DB))
    shared = data_dir.path / "guest-tls" / "client-key.pem"
    shared.write_text("left by an earlier version")
    remove_leftovers(data_dir, {"web-aaaaaaaa.g1"}, ())
    assert (web.key.exists(), db.key.exists(), shared.exists()) == (True, False, False)


@pytest.mark.skipif(not can_become(guest_user("web-aaaaaaaa")), reason="only root can give files to other users")
def test_a_key_belongs_to_the_user_of_its_vm(tmp_path, machine):
    key = files_of(tmp_path, HostTls("n1", machine, tmp_path, required=True, own_users=True).for_disk(WEB, EXPORT)).key
    assert (key.stat().st_uid, stat.S_IMODE(key.stat().st_mode)) == (guest_user("web-aaaaaaaa"), 0o600)
    assert key.parent.stat().st_uid == os.getuid()
    assert stat.S_IMODE((tmp_path / "guest-ca.pem").stat().st_mode) == 0o600


def test_a_truncated_authority_is_replaced(tmp_path):
    first = GuestAuthority(tmp_path / "ca.pem").certificate
    assert GuestAuthority(tmp_path / "ca.pem").certificate == first
    (tmp_path / "ca.pem").write_bytes(b"")
    assert GuestAuthority(tmp_path / "ca.pem").certificate != first


def test_a_migration_target_accepts_only_a_source_with_the_certificate_of_its_vm(tmp_path, machine):
    tls, monitor = HostTls("n1", machine, tmp_path, required=True), AsyncMock()
    monitor.execute.return_value = []
    parameters = asyncio.run(tls.add_for_target(monitor, WEB, tls.target_ca))
    objects = {
        call.args[1]["id"]: call.args[1] for call in monitor.execute.call_args_list if call.args[0] == "object-add"
    }
    assert objects[parameters["tls-creds"]]["verify-peer"]
    assert WEB.uuid in objects[parameters["tls-authz"]]["identity"]


def test_only_a_machine_may_read_the_stored_files_of_a_server(tmp_path, machine):
    address = Address("127.0.0.1", free_ports(1)[0])
    web = files_of(tmp_path, HostTls("n1", machine, tmp_path, required=True).for_disk(WEB, EXPORT))
    with contextlib.closing(NbdListener(address, DiskTls(machine))) as listener:
        listener.trust_guests_of([open_authority(machine, tmp_path).certificate])
        listener.options[wire.OPT_STORED_FILE] = lambda _: b"snapshot"

        def read(files):
            context = files and ClientTls(files, protocols=()).context
            with contextlib.suppress(OSError):
                return ask_option(address, context, wire.OPT_STORED_FILE, b"", DEADLINE_S)

        assert [read(files) == b"snapshot" for files in (machine, web, None)] == [True, False, False]
