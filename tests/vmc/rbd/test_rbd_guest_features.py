"""Real guests use the VM features of a Ceph pool through the command line, with the documented capabilities."""

import contextlib
import socket

import pytest
from device_guest import ensure_images
from guest_shell import DEFINE_INDEX, INDEX, OWNER, READ_INDEX, VARIABLE, ShellCluster, tpm

from plasmacloud.guests import ticker
from plasmacloud.vmc.model.records import COPIES, EXPORTS, REPORTS, Report, decode_record
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.shared.ceph import close_guard
from plasmacloud.vmc.storage.shared.ceph.pool_files import socket_name
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.release("third-party"), pytest.mark.timeout(10 * DEADLINE_S)]

MIB = 1 << 20


class CephShellCluster(ShellCluster):
    def wait_ready(self):
        wait_until(lambda: self.plasma("host", "list").count(" ready ") == len(self.hosts), "the hosts are ready")

    def wait_for_disk(self, vm, volume):
        """Wait until the pool has copied an upload, which it does after the command has returned."""

        def is_recorded():
            disks = (decode_record(kv.value, Copies) for kv in client.get(COPIES, prefix=True))
            return any(it.vm == vm and not it.deleted and volume in it.volumes for it in disks)

        with self.store.client() as client:
            wait_until(is_recorded, f"{vm} has the disk {volume}")

    def exported(self, vm, *options):
        file = self.directory / "exported.raw"
        file.unlink(missing_ok=True)
        self.plasma("vm", "export-disk", vm, file, *options)
        return file.read_bytes()


@pytest.fixture(scope="module")
def cluster(ceph, vm_store, tmp_path_factory):
    monitor_caps = r"allow r, allow command \"osd blocklist\", allow service auth rwx"
    keyring = ceph.add_user("plasma", mon=monitor_caps, osd=f"profile rbd pool={ceph.pool}")
    with CephShellCluster(tmp_path_factory.mktemp("rbd"), vm_store, ("h1", "h2"), pools=()) as cluster:
        files = "--ceph-conf", ceph.config, "--keyring", keyring
        cluster.plasma("pool", "add", "default", "--ceph-pool", ceph.pool, *files)
        yield cluster


def test_an_imported_vm_is_cloned_backed_up_and_restored(cluster, ceph, tmp_path):
    root, data, backups = tmp_path / "root", tmp_path / "data", tmp_path / "backups"
    root.write_bytes(ticker.IMAGE.ljust(2 * MIB, b"\0"))
    data.write_bytes(b"data".rjust(5 * MIB, b"\0"))
    backups.mkdir()
    (source := tmp_path / "100.conf").write_text(
        "boot: order=virtio0\nmemory: 64\nvirtio0: lvm:root\nscsi1: lvm:data\n"
    )
    cluster.plasma("vm", "import", source, "--as", "db", "--disk", f"virtio0={root}", "--disk", f"scsi1={data}")
    cluster.wait_for_disk("db", "disk1")
    assert cluster.exported("db", "--disk", "disk1") == data.read_bytes()
    cluster.plasma("image", "create", "golden", "--from-vm", "db")
    cluster.plasma("vm", "create", "golden", "clock")
    cluster.plasma("vm", "disk", "create", "clock", "2TiB", "--name", "large")
    cluster.plasma("backup", "run", "--unencrypted", backups)
    cluster.plasma("vm", "clone", "clock", "twin", "--start")
    cluster.plasma("vm", "stop", "clock", "--force")
    stopped = cluster.exported("clock")
    assert stopped != root.read_bytes()
    cluster.plasma("backup", "run", "--unencrypted", backups, "--vms", "clock")
    cluster.plasma("vm", "start", "clock")
    wait_until(lambda: cluster.exported("clock") != stopped)
    cluster.plasma("vm", "stop", "clock", "--force")
    cluster.plasma("backup", "restore-vm", backups, "clock", "--in-place", "--yes")
    assert cluster.exported("clock") == stopped
    cluster.plasma("backup", "attach-disk", backups, "db", "--disk", "disk1", "--to", "twin", "--name", "rescued")
    cluster.wait_for_disk("twin", "rescued")
    assert cluster.exported("twin", "--disk", "rescued") == data.read_bytes()
    cluster.plasma("vm", "delete", "clock", "--force", "--purge")
    cluster.plasma("backup", "restore-vm", backups, "clock")
    cluster.wait_for_disk("clock", "large")
    assert cluster.exported("clock") == stopped
    cluster.plasma("backup", "restore-vm", backups, "db", "--as", "started", "--start")
    for vm in ("db", "clock", "twin", "started"):
        cluster.plasma("vm", "delete", vm, "--force", "--purge")
    cluster.plasma("image", "delete", "golden")
    wait_until(lambda: not ceph.run("rbd", "ls", f"{ceph.pool}/plasma-default"), "all RBD images are deleted")


def test_features_of_the_built_in_pool_are_refused_by_name(cluster):
    launch = "vm", "create", "ticker", "refused"
    for feature, command in {
        "replicas": (*launch, "--replicas", "3"),
        "disk-class": (*launch, "--disk", "8MiB,class=ssd"),
        "scrub": ("pool", "scrub"),
        "rebalance": ("pool", "rebalance"),
    }.items():
        assert f"does not support `{feature}`" in cluster.cli.fails(*command)
    assert "refused" not in cluster.plasma("vm", "list")


def test_disks_uefi_variables_and_the_tpm_follow_a_migration_and_a_rollback(cluster):
    def write(value):
        cluster.shell("safe", f"echo {value} | dd of={cluster.disk('safe', 'data')} bs=1M seek=63 conv=fsync")
        cluster.shell("safe", f"printf '\\7\\0\\0\\000{value}' | dd of={VARIABLE}")
        assert cluster.shell("safe", tpm(0x137, OWNER + INDEX, f"0004{value.encode().hex()}0000"))[12:20] == "00000000"

    def read():
        disk = cluster.disk("safe", "data")
        return {
            cluster.shell("safe", f"dd if={disk} bs=1M skip=63 iflag=direct 2>/dev/null | head -n 1"),
            cluster.shell("safe", f"tail -c 4 {VARIABLE}"),
            bytes.fromhex(cluster.shell("safe", READ_INDEX))[16:20].decode(),
        }

    def boot(count):
        cluster.wait_for_boot("safe", count)
        cluster.shell("safe", "mount -t efivarfs efi /mnt")

    cluster.plasma("image", "import", ensure_images()[1], "--as", "installer")
    options = "--memory", "512MiB", "--disk", "8MiB", "--cdrom", "installer", "--firmware", "uefi", "--tpm"
    cluster.plasma("vm", "create", "blank", "safe", *options)
    boot(1)
    cluster.plasma("vm", "disk", "create", "safe", "32MiB", "--name", "data")
    cluster.plasma("vm", "disk", "grow", "safe", "data", "64MiB")
    assert cluster.shell("safe", DEFINE_INDEX)[12:20] == "00000000"
    write("1111")
    cluster.plasma("vm", "migrate", "safe", "--within", "120s")
    assert read() == {"1111"}
    write("2222")
    cluster.plasma("vm", "snapshot", "create", "safe", "before")
    write("3333")
    cluster.plasma("vm", "snapshot", "rollback", "safe", "before", "--force")
    boot(2)
    assert read() == {"2222"}
    cluster.plasma("vm", "delete", "safe", "--force", "--purge")


def test_a_disk_is_closed_only_once_the_server_lends_its_lock(cluster):
    def is_open():
        with cluster.store.client() as client:
            report = decode_record(client.get(REPORTS + "web").first.value, Report)
        return "data" in report.plugged.closing

    cluster.plasma("image", "import", ensure_images()[1], "--as", "shell")
    options = "--memory", "512MiB", "--disk", "8MiB", "--cdrom", "shell", "--firmware", "uefi"
    cluster.plasma("vm", "create", "blank", "web", *options)
    cluster.wait_for_boot("web", 1)
    cluster.plasma("vm", "disk", "create", "web", "8MiB", "--name", "data")
    cluster.shell("web", f"echo kept | dd of={cluster.disk('web', 'data')} conv=fsync")
    with cluster.store.client() as client:
        disk = decode_record(client.get(EXPORTS + "web").first.value, Export).rbd.disk
    with socket.socket(socket.AF_UNIX) as loan:
        loan.settimeout(DEADLINE_S)
        with contextlib.chdir(cluster.directory / cluster.show("web")["host"]):
            loan.connect(socket_name("default", close_guard.SOCKET))
        loan.sendall(f"{disk}\n".encode())
        assert loan.recv(1)
        assert cluster.cli("vm", "disk", "detach", "web", "data", "--within", "5s").exit_code
        assert is_open()
        assert cluster.cli("vm", "disk", "attach", "web", "data", "--within", "1s").exit_code
    wait_until(lambda: not is_open(), "the disk is closed")
    cluster.plasma("vm", "disk", "attach", "web", "data")
    assert cluster.shell("web", f"head -n 1 {cluster.disk('web', 'data')}") == "kept"
    cluster.plasma("vm", "delete", "web", "--force", "--purge")
