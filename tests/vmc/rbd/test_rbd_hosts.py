"""Real hosts run a VM on a Ceph pool that was added with the documented capabilities."""

from pathlib import Path

import pytest
from ceph_cluster import MIB, CephCluster
from rbd_servers import administrator

from plasmacloud.vmc.model.records import EXPORTS, REPORTS, Report
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.rbd.guest_users import read_key
from support.wait import wait_until

MONITOR_CAPS = 'allow r, allow command "osd blocklist", allow service auth rwx'


@pytest.fixture(scope="module")
def cluster(ceph, vm_store, tmp_path_factory):
    directory = tmp_path_factory.mktemp("rbd")
    with administrator(ceph) as admin, CephCluster(directory, vm_store, admin) as cluster:
        caps = ["mon", MONITOR_CAPS, "osd", f"profile rbd pool={ceph.pool}"]
        admin.command("auth get-or-create", entity="client.plasma", caps=caps)
        (directory / "keyring").write_text(f"[client.plasma]\n\tkey = {read_key(admin, 'plasma')}\n")
        cluster.files = "--ceph-conf", ceph.config, "--keyring", directory / "keyring"
        added = cluster.plasma("pool", "add", "vms", *cluster.files)
        assert "h1: ok" in added
        assert "h2: ok" in added
        cluster.plasma("vm", "create", "ticker", "clock", "--pool", "vms", "--disk", "8MiB")
        cluster.wait_for_writes()
        yield cluster


def test_a_pool_that_the_hosts_cannot_use_is_not_added(cluster):
    assert "h1 and h2 cannot use the Ceph pool 'absent'" in cluster.cli.fails("pool", "add", "absent", *cluster.files)
    assert [pool["health"][:12] for pool in cluster.cli.json("pool", "list")["pools"]] == ["Ceph HEALTH_"]


def test_no_key_is_in_the_arguments_or_the_files_of_qemu(cluster):
    process = Path(f"/proc/{cluster.record(REPORTS, Report).pid}")
    files = [process / "cmdline", *cluster.directory.glob("h?/guest-tls/*")]
    visible = "".join(file.read_text() for file in files) + cluster.logs()
    assert "mon_host" in visible
    assert 'ms_client_mode = "secure crc"' in visible
    for user in ("plasma", cluster.record(EXPORTS, Export).rbd.user):
        assert read_key(cluster.admin, user) not in visible


def test_a_live_migration_blocklists_the_source(cluster):
    cluster.plasma("vm", "migrate", "clock")
    cluster.wait_for_writes()
    assert ".g1: blocklisted 127.0.0.1:0/" in cluster.plasma("vm", "show", "clock")
    assert cluster.show("clock")["moves"][-1]["proof"] == "blocklist"


def test_a_running_guest_gets_a_larger_disk_and_can_trim_it(cluster):
    def qemu_io(command):
        line = f'qemu-io -d /machine/peripheral/disk0/virtio-backend "{command}"'
        assert not cluster.ask_qemu("human-monitor-command", **{"command-line": line})

    cluster.plasma("vm", "set", "clock", "--disk", "16MiB")
    wait_until(lambda: cluster.record(REPORTS, Report).plugged.sizes[""] == 16 * MIB, explain=cluster.logs)
    qemu_io("write -P 7 12M 4k")
    assert cluster.read(12 * MIB, 1) == b"\7"
    qemu_io("discard 12M 4M")
    assert cluster.read(12 * MIB, 1) == b"\0"


def test_an_unreachable_ceph_is_reported_and_restarts_nothing(cluster, ceph):
    before = cluster.record(REPORTS, Report)
    ceph.freeze()
    try:
        wait_until(lambda: "Ceph is unavailable for the pool vms" in cluster.cli("status").output, explain=cluster.logs)
        wait_until(lambda: cluster.record(REPORTS, Report).stall == "disk", explain=cluster.logs)
        assert "Ceph does not respond" in cluster.cli.fails("vm", "create", "ticker", "second", "--pool", "vms")
    finally:
        ceph.thaw()
    cluster.wait_for_writes()
    wait_until(lambda: cluster.cli.json("pool", "list")["pools"][0]["hosts"] == ["h1", "h2"], explain=cluster.logs)
    after = cluster.record(REPORTS, Report)
    assert (after.generation, after.pid) == (before.generation, before.pid)


def test_a_pool_with_disks_is_not_removed_or_replaced_by_accident(cluster):
    assert "still has the disks of clock" in cluster.cli.fails("pool", "remove", "vms")
    changed = "pool", "add", "vms", *cluster.files, "--ceph-pool", "other"
    assert "pass --replace" in cluster.cli.fails(*changed)
    assert "cannot change to another Ceph pool" in cluster.cli.fails(*changed, "--replace")
