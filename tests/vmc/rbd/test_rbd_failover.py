"""One failover on Ceph, in which the stale guest keeps running. The lab's ``vm-rbd-*`` scenarios cover the rest."""

import signal

from ceph_cluster import CephCluster
from host_rig import ask_monitor
from rbd_servers import administrator

from plasmacloud.guests import ticker
from plasmacloud.lab.targets.vmc.failovers import printed_ticks
from plasmacloud.sandbox.process_tree import family, relations, send
from plasmacloud.vmc.model.records import ALIVE, REPORTS, Report
from support.wait import wait_until


def test_a_guest_whose_host_hangs_is_fenced_and_restarts_with_all_its_writes(ceph, vm_store, tmp_path):
    with administrator(ceph) as admin, CephCluster(tmp_path, vm_store, admin) as cluster:
        cluster.plasma(*ceph.pool_add_command("default"))
        cluster.plasma("vm", "launch", "ticker", "clock")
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
