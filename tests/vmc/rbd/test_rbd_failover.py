"""One failover on Ceph, in which the stale guest keeps running. The lab's ``vm-rbd-*`` scenarios cover the rest."""

import signal

import pytest
from ceph_cluster import CephCluster
from host_rig import ask_monitor
from rbd_servers import administrator

from plasmacloud.base.process_tree import family, relations, send
from plasmacloud.guests import ticker
from plasmacloud.lab.targets.vmc.failovers import printed_ticks
from plasmacloud.vmc.model.records import ALIVE, EXPORTS, REPORTS, Report
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.ceph.disk_record import read_record
from support.store import ChainFire
from support.wait import wait_until


def test_a_guest_whose_host_hangs_is_fenced_and_restarts_with_all_its_writes(ceph, vm_store, tmp_path):
    with administrator(ceph) as admin, CephCluster(tmp_path, vm_store, admin) as cluster:
        cluster.plasma(*ceph.pool_add_command("default"))
        cluster.plasma("cluster", "failover", "set", "--restart-delay", "0s")
        cluster.plasma("vm", "create", "ticker", "clock")
        old = cluster.record(REPORTS, Report)
        (console,), (monitor,) = (tmp_path.glob(f"{old.host}/vms/clock-*.{kind}") for kind in ("console", "qmp"))
        wait_until(lambda: printed_ticks(console.read_bytes()), "the guest ticks", explain=cluster.logs)

        supervisors = set(family(cluster.hosts[old.host].process.pid, relations())) - {old.pid}
        send(signal.SIGSTOP, supervisors)
        try:
            with vm_store.client() as client:  # The lease is too long to expire by accident, or to wait for.
                client.lease_revoke(client.get(ALIVE + old.host).first.lease)
            wait_until(lambda: cluster.record(REPORTS, Report).host != old.host, "the failover", explain=cluster.logs)
            wait_until(lambda: ask_monitor(str(monitor), "query-status")["status"] == "io-error", "Ceph refuses it")
            (successor,) = set(tmp_path.glob("h?/vms/clock-*.console")) - {console}
            wait_until(lambda: printed_ticks(successor.read_bytes()), "the new guest ticks")
            cluster.plasma("vm", "pause", "clock")
        finally:
            send(signal.SIGCONT, supervisors)
        wait_until(lambda: old.pid not in relations(), "the stale guest is killed", explain=cluster.logs)

        log = ticker.read_log(cluster.read(0, ticker.DISK_BYTES))
        assert log.state.boot == 2
        assert not ticker.find_flaws(log, printed_ticks(console.read_bytes()))
        assert ".g1: blocklisted" in cluster.plasma("vm", "show", "clock")


@pytest.mark.release("scenarios")
def test_a_guest_with_a_plain_key_outlasts_an_outage_of_the_store_and_then_migrates(ceph, tmp_path):
    ceph.add_user("plain", mon="profile rbd", osd=f"profile rbd pool={ceph.pool}")
    files = "--ceph-conf", ceph.config, "--keyring", ceph.directory / "ceph.client.plain.keyring"
    (tmp_path / "store").mkdir()
    with (
        ChainFire(tmp_path / "store") as store,
        administrator(ceph, "plain") as admin,
        CephCluster(tmp_path, store, admin, lease="8s") as cluster,
    ):
        assert "every QEMU will get this key" in cluster.plasma(
            "pool", "add", "plain", *files, "--ceph-pool", ceph.pool
        )
        cluster.plasma("vm", "create", "ticker", "clock", "--pool", "plain")
        cluster.wait_for_writes()
        before, disk = cluster.record(REPORTS, Report), cluster.record(EXPORTS, Export).rbd.disk
        (monitor,) = tmp_path.glob(f"{before.host}/vms/clock-*.qmp")
        revision = read_record(admin, disk).revision

        def has_outlasted_its_lease():
            assert ask_monitor(str(monitor), "query-status")["status"] == "running", cluster.logs()
            return read_record(admin, disk).promise > revision + 25  # Grants are renewed about once a second.

        store.freeze(*store.nodes)
        try:
            wait_until(has_outlasted_its_lease, explain=cluster.logs)
        finally:
            store.thaw(*store.nodes)
        wait_until(lambda: not read_record(admin, disk).promise, "the last grant expires", explain=cluster.logs)
        cluster.wait_for_writes()
        assert cluster.record(REPORTS, Report).pid == before.pid
        cluster.plasma("vm", "migrate", "clock")
        cluster.wait_for_writes()
        assert ".g1: blocklisted" in cluster.plasma("vm", "show", "clock")
