"""A cluster whose hosts already run VMs of given sizes."""

import itertools

from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, AutoRepair
from plasmacloud.vmc.model.records import Owner, Phase, Report, RunState
from plasmacloud.vmc.service.protection import vms_without_failover


def read(cluster):
    return InventoryReader().read(cluster.store.view)


def running(*hosts, mode=AutoRepair.RULES, capacities=None):
    """Return a cluster whose hosts run VMs v0, v1, … of these sizes, or of these (size, priority)."""
    cluster, numbers = Cluster(len(hosts), alike=True), itertools.count()
    cluster.store.put(AUTO_REPAIR_KEY, mode.record)
    for index, (host, vms) in enumerate(zip(read(cluster).hosts.values(), hosts, strict=True)):
        memory_mib = capacities[index] if capacities else 1000
        cluster.put(records.HOSTS + host.name, replace(host.record, cpus=64, memory_mib=memory_mib))
        for vm in vms:
            name, (size, priority) = f"v{next(numbers)}", vm if isinstance(vm, tuple) else (vm, 0)
            cluster.launch(name, memory_mib=size, priority=priority)
            run = {"uuid": f"uuid-of-{name}", "generation": 1, "host": host.name}
            cluster.put(
                records.OWNERS + name, Owner(**run, phase=Phase.RUNNING, incarnation="1", cpus=1, memory_mib=size)
            )
            cluster.put(records.REPORTS + name, Report(**run, state=RunState.RUNNING))
    return cluster


def unprotected(inventory):
    return {vm for vms in vms_without_failover(inventory).values() for vm in vms}
