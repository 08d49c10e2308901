"""Keys, identities and settings survive a power cut, together with the directory entries that lead to them."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from plasmacloud.backup.encryption import make_key
from plasmacloud.backup.files.entries import FileEntry
from plasmacloud.backup.files.extraction import extract
from plasmacloud.base.files.durable_file import durable_file
from plasmacloud.base.files.identity import accept_replacement, claim, claim_locally
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.pki import init_authority, request_certificate
from plasmacloud.cli.cluster import from_backup
from plasmacloud.cli.cluster.from_backup import write_files
from plasmacloud.cli.common.named_file import private_file
from plasmacloud.cli.iam.audit import _Memory
from plasmacloud.cluster import systemd
from plasmacloud.cluster.acceptance.flush_probe import FlushProbe
from plasmacloud.cluster.bootstrap import mark_restored
from plasmacloud.cluster.endpoint_list import write_endpoints
from plasmacloud.cluster.links.service import _write_addresses
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.seen_level import record_level
from plasmacloud.cluster.supervisor import releases
from plasmacloud.cluster.supervisor.halt import Halt, write_halt
from plasmacloud.cluster.supervisor.supervisor import Supervisor
from plasmacloud.guests.linux import cache
from plasmacloud.iam.client.credentials import write_credentials
from plasmacloud.operations.maintenance import installation
from plasmacloud.prismnet import membership
from plasmacloud.prismnet.credentials import Credentials
from plasmacloud.vmc.host.keeper.last_run import LastRun
from plasmacloud.vmc.host.passthrough.drive_users import DriveUse, forget_uses, record_use
from plasmacloud.vmc.model.host_devices import HostDevice
from plasmacloud.vmc.model.records import GapKind
from plasmacloud.vmc.storage.shared.ceph.pool_files import write_config

DRIVE_USE = DriveUse(HostDevice(name="stick", bus="usb", id="0781:5581", serial="S1"), "shop")


def save_download(root):
    with private_file(root / "snapshot") as file:
        file.write(b"data")


def fetch_files(root):
    async def records():
        yield FileEntry(name="etc", kind="directory", mode=0o755)
        yield FileEntry(name="etc/hosts", kind="file", size_bytes=4, mode=0o644)
        yield b"data"

    asyncio.run(extract(records(), root / "new" / "target", pytest.fail))


def probe_flushes(root):
    (probe := FlushProbe("n1", root)).begin("id", [root / "mount"])
    probe.write(SimpleNamespace(id="id", number=1))


def install_unit(root):
    with patch.multiple(systemd, DIRECTORY=root, check_systemd=Mock(), control=Mock(), write_extras=Mock()):
        systemd.install_unit("text", "")


def begin_restore(root):
    results = {
        "open_for_reading": SimpleNamespace(backups=AsyncMock(return_value=[])),
        "choose": SimpleNamespace(name="backup", identity="store", warning=""),
        "read_owner": "cluster",
        "restore": None,
    }
    machine = SimpleNamespace(directory=root, name="n1", address="10.0.0.1")
    with patch.multiple(from_backup, **{name: AsyncMock(return_value=result) for name, result in results.items()}):
        from_backup.ClusterBackup("", None, None).restore_store(machine, None)


def learn_network_databases(root):
    config = SimpleNamespace(directory=root, name="n1", address="10.0.0.1", tls=None)
    state = SimpleNamespace(hosts={}, central=membership.Central(voters={"n1": membership.Voter("10.0.0.1", False)}))
    with patch.object(membership, "read_state", AsyncMock(return_value=state)):
        asyncio.run(membership.Membership(config, None, Mock(status={})).step())


WRITERS = {
    "unit": install_unit,
    "origin of a restore": begin_restore,
    "network databases": learn_network_databases,
    "halt request": lambda root: write_halt(root, Halt(), 1),
    "keys": lambda root: init_authority(root / "etc" / "pki"),
    "machine key": lambda root: request_certificate(root / "etc" / "pki", "n1"),
    "restored keys": lambda root: write_files(root / "etc" / "server.toml", {"pki/ca.key": b"key"}, authority=True),
    "restore marker": lambda root: mark_restored(SimpleNamespace(directory=root / "data")),
    "backup key": lambda root: make_key(root / "backup.key"),
    "configuration": lambda root: write_machine(root / "etc" / "plasma" / "server.toml", 'name = "n1"'),
    "endpoints": lambda root: write_endpoints(root / "endpoints", ["10.0.0.1:2379"]),
    "link addresses": lambda root: _write_addresses(root, {"n1": ["10.0.0.1"]}),
    "roster": lambda root: write_roster(root / "roster", {"key": "n1"}),
    "drive identity": lambda root: claim_locally(root / "mount" / "pool", root / "memory", what="drive"),
    "replaced drive": lambda root: accept_replacement(root / "pool"),
    "claimed replacement": lambda root: (accept_replacement(root), claim(root, "old", what="drive")),
    "release": lambda root: releases.accept(root, releases.Release("/opt/release")),
    "release level": lambda root: record_level(root, 8),
    "unit drop-in": lambda root: systemd._write_if_changed(root / "unit.d" / "drop-in", "text"),
    "login": lambda _: write_credentials({"token": "secret"}),
    "audit head": lambda _: (write_credentials({}), _Memory().keep("log", "head")),
    "network keys": Credentials("authority", "certificate", "key").write_to,
    "Ceph pool": lambda root: write_config(root / "pool", {"pool": "rbd"}),
    "download": save_download,
    "fetched files": fetch_files,
    "flush probe": probe_flushes,
    "used drive": lambda root: record_use(root, DRIVE_USE),
    "erased drive": lambda root: (record_use(root, DRIVE_USE), forget_uses(root, "S1")),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_everything_that_a_writer_leaves_is_durable_when_it_returns(crashes, monkeypatch, writer):
    def tree():
        return {path: path.is_file() and path.read_bytes() for path in crashes.root.rglob("*")}

    monkeypatch.setenv("XDG_CONFIG_HOME", str(crashes.root))
    (crashes.root / "mount").mkdir()
    with crashes.recording(before := tree()):
        WRITERS[writer](crashes.root)
        crashes.acknowledge(after := tree())
    assert after != before
    crashes.verify(tree, accepts=lambda allowed, found: before in allowed or found == after)


def test_an_installed_release_is_complete_once_it_has_its_marker(crashes):
    program = crashes.root / "release" / "program"

    def install(text):
        installation._create(program.parent, lambda directory: (directory.mkdir(), program.write_text(text)))
        return program.read_text()

    with crashes.recording("installed again"):
        crashes.acknowledge(install("installed once"))
    crashes.verify(lambda: install("installed again"))


def test_a_cached_guest_image_is_whole_or_absent(crashes, monkeypatch):
    monkeypatch.setattr(cache, "build", lambda _, work, output, progress: (output / cache.DISK_FILE).write_text("disk"))
    with crashes.recording(False):
        cache._build_entry(None, entry := crashes.root / "entry", None)
        crashes.acknowledge("disk")
    crashes.verify(lambda: entry.exists() and (entry / cache.DISK_FILE).read_text())


def test_a_supervisor_creates_its_state_directory_durably(crashes):
    supervisor = SimpleNamespace(_directory=crashes.root / "lib" / "plasma", _log_bytes=0)
    with crashes.recording(False), Supervisor._take_directory(supervisor):
        crashes.acknowledge(True)
    crashes.verify(supervisor._directory.exists)


def test_a_power_cut_is_not_mistaken_for_the_previous_orderly_stop_of_the_keeper(crashes):
    last_run = LastRun(SimpleNamespace(path=crashes.root, worker=Mock(submit=lambda write: write())))
    last_run.tick(0.0, has_stopped=True)
    with crashes.recording(GapKind.STOP):
        last_run.tick(60.0)
        crashes.acknowledge(GapKind.CRASH)
    crashes.verify(lambda: last_run.read()[0])


def test_an_interrupted_write_leaves_only_the_old_file(tmp_path):
    file = tmp_path / "key"
    file.write_text("old")
    with pytest.raises(KeyboardInterrupt), durable_file(file):
        raise KeyboardInterrupt
    assert {path: path.read_text() for path in tmp_path.iterdir()} == {file: "old"}
