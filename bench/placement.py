"""The CPU time that automatic repair takes from the VM controller, beside the same controller without repair.

The cluster is simulated. One host has just returned empty, and then another one dies. A failover waits for at most one
idle round, and then takes the round that places the dead host's VMs.
"""

import argparse
import random
import time
from statistics import median

from msgspec.structs import replace

from plasmacloud.client.types import KeyValue
from plasmacloud.sim.vms.cluster import Cluster
from plasmacloud.vmc.controller.repair.scheduler import STABLE_S
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, AutoRepair
from plasmacloud.vmc.model.records import Owner, Phase, Report, RunState, VmSpec

_ROUNDS = 20


def _cluster(hosts: int, vms: int, load: float, mode: AutoRepair) -> Cluster:
    cluster, rng, used = Cluster(hosts, alike=True), random.Random(1), [0] * hosts
    for number in range(vms):
        name, at, mib = f"v{number}", number % (hosts - 1), rng.choice((1024, 2048, 4096, 8192))
        host, used[at] = f"h{at + 1}", used[at] + mib
        stored: dict[str, records.AnyRecord] = {
            records.VMS: VmSpec(name=name, uuid=name, image="i", memory_mib=mib, spread=f"g{number // 3}"),
            records.OWNERS: Owner(
                uuid=name, generation=1, phase=Phase.RUNNING, host=host, incarnation="1", cpus=1, memory_mib=mib
            ),
            records.REPORTS: Report(uuid=name, generation=1, host=host, state=RunState.RUNNING),
        }
        for prefix, record in stored.items():
            cluster.store.view[prefix + name] = KeyValue(
                (prefix + name).encode(), records.encode_record(record), 1, 1, 1, 0
            )
    for name, each in InventoryReader().read(cluster.store.view).hosts.items():
        assert each.record is not None
        memory_mib = int((used[int(name[1:]) - 1] or max(used)) / load)
        cluster.put(records.HOSTS + name, replace(each.record, cpus=64, memory_mib=memory_mib))
    cluster.store.put(AUTO_REPAIR_KEY, mode.record)
    return cluster


def _round_ms(cluster: Cluster, after_s: float) -> tuple[float, bool]:
    """Return the CPU time of one round, and whether it has decided anything. Nothing is committed."""
    cluster.now_s += after_s
    began_s = time.process_time()
    writes = cluster.controller.decide(cluster.store.view, cluster.now_s).writes
    return (time.process_time() - began_s) * 1000, bool(writes)


def _alternate(clusters: list[Cluster], after_s: float) -> list[tuple[tuple[float, bool], ...]]:
    """Let the clusters take turns, and return the rounds of each."""
    for cluster in clusters:
        cluster.decide()
    return list(zip(*([_round_ms(each, after_s) for each in clusters] for _ in range(_ROUNDS)), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=50)
    parser.add_argument("--vms", type=int, default=2000)
    options = parser.parse_args()
    print("load  repair  idle round, ms (median, longest)  moves found  failover round, ms (median)")
    for load in (0.6, 0.97):
        modes = AutoRepair.OFF, AutoRepair.FULL
        clusters = [_cluster(options.hosts, options.vms, load, mode) for mode in modes]
        idle = _alternate(clusters, STABLE_S)
        for cluster in clusters:
            cluster.lose("h1")
        for mode, idle_rounds, failovers in zip(modes, idle, _alternate(clusters, 1), strict=True):
            (idle_ms, moves), (failover_ms, placed) = zip(*idle_rounds, strict=True), zip(*failovers, strict=True)
            assert all(placed), "the failover has not begun"
            times = f"{median(idle_ms):.0f}, {max(idle_ms):.0f}"
            print(f"{load:<4.0%}  {mode:<6}  {times:>32}  {sum(moves):>11}  {median(failover_ms):>27.0f}")
