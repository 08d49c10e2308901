"""The metrics that name a project's objects, and the usage of hosts and pools, rendered for one caller."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import balancer_health
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.visibility import visible_state
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.host.usage.samples import HOST, Sample, UsageReport
from plasmacloud.vmc.model.drive_load import LoadReport
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service.usage_reports import ask_hosts, ask_servers
from plasmacloud.vmc.service.visibility import sees_cluster, sees_vm
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.service.vms.reads import read_networks

PREFIX: Final = "plasma_vmc_"
SERIES: Final = {
    "cpu_seconds_total": ("cpu_s", "CPU time used"),
    "memory_used_bytes": ("memory_bytes", "Physical memory in use"),
    "disk_read_bytes_total": ("read_bytes", "Bytes read from disks"),
    "disk_written_bytes_total": ("written_bytes", "Bytes written to disks"),
    "network_received_bytes_total": ("received_bytes", "Bytes received from networks"),
    "network_sent_bytes_total": ("sent_bytes", "Bytes sent to networks"),
    "disk_requests_total": ("disk_requests", "Finished reads, writes and flushes"),
    "disk_latency_seconds_total": ("disk_latency_s", "The sum of the latencies of all disk requests"),
}
"""The `Sample` field and the help text of each metric of a VM or host, in the order of the fields of `Point`."""
WAIT_SERIES: Final = f"{PREFIX}vm_wait_seconds_total"


async def usage_metrics(client: Client, tls: TlsFiles | None, actor: Actor = UNRESTRICTED) -> bytes:
    """Return the current usage that ``actor`` may see, in Prometheus' text format. Raises `ClientError`."""
    inventory, replicas, _ = await read_cluster(client)
    reports, loads = await asyncio.gather(
        ask_hosts(inventory, inventory.hosts, tls), ask_servers(replicas.servers.values(), tls, 0.0)
    )
    page = render_usage(inventory, replicas, reports, actor) + render_drives(inventory, replicas, loads, actor)
    return page + render_balancers(await read_networks(client), actor)


def render_drives(inventory: Inventory, disks: ReplicaStatus, loads: Mapping[str, LoadReport], actor: Actor) -> bytes:
    """Render the time that the drive of each replica has taken, for the VMs that ``actor`` may see."""
    busy_s = defaultdict[tuple[str, str], float](float)
    for server, report in loads.items():
        for load in report.volumes:
            busy_s[load.disk, server] += load.use.busy_s
    what = "Time that a replica's drive has taken for writes, syncs and uncached reads"
    family = CounterMetricFamily(f"{PREFIX}vm_drive_seconds_total", what, labels=["vm", "project", "uuid", "server"])
    for (disk, server), seconds in busy_s.items():
        if (copies := disks.copies.get(disk)) and copies.vm in inventory.vms and sees_vm(actor, copies.vm):
            family.add_metric([copies.vm, project_of(copies.vm), copies.uuid, server], seconds)
    return _render([family])


def render_balancers(networks: NetworkState, actor: Actor) -> bytes:
    """Render the members of the load balancers that ``actor`` may see."""
    what = "0 if a load balancer's member is absent, is stopped or fails its health check"
    family = GaugeMetricFamily("plasma_network_balancer_member_up", what, labels=["balancer", "member"])
    with contextlib.suppress(NetworkError):  # `plasma_network_safe` reports an unreadable topology.
        for balancer, states in balancer_health(visible_state(networks, actor, "")).items():
            for member, state in states.items():
                family.add_metric([balancer, member], state.may_serve)
    return _render([family])


def pool_usage(disks: ReplicaStatus) -> dict[str, tuple[int, int]]:
    """Return the used and the total bytes of each pool: the sums over the file systems of its live servers."""
    found = {}
    for pool in sorted({server.pool for server in disks.servers.values()}):
        if servers := [each for each in disks.active(pool).values() if each.total_bytes]:
            servers = servers[:1] if servers[0].backend else servers  # They all report the same storage.
            capacity = sum(each.total_bytes for each in servers)
            found[pool] = capacity - sum(each.free_bytes for each in servers), capacity
    return found


def render_usage(inventory: Inventory, disks: ReplicaStatus, reports: Mapping[str, UsageReport], actor: Actor) -> bytes:
    """Render the VMs that ``actor`` may see. Hosts and pools are shared by all projects, so they need a global role."""
    vms = [
        ({"vm": vm.name, "project": project_of(vm.name), "uuid": vm.spec.uuid}, samples[-1])
        for vm in inventory.vms.values()
        if vm.spec is not None and vm.owner is not None and vm.owner.host in reports and sees_vm(actor, vm.name)
        if (samples := reports[vm.owner.host].samples.get(vm.spec.uuid))
    ]
    families = [*_families("vm", vms), _wait_family(vms)]
    if sees_cluster(actor):
        families += _families("host", [({"host": name}, each.samples[HOST][-1]) for name, each in reports.items()])
        pools = pool_usage(disks)
        gauges: dict[tuple[str, str], dict[str, int]] = {
            ("host_usage_reported", "1 if the host has answered"): {name: name in reports for name in inventory.hosts},
            ("host_physical_cpus", "CPUs of the machine"): {name: each.cpus for name, each in reports.items()},
            ("host_physical_memory_bytes", "RAM size"): {name: each.memory_bytes for name, each in reports.items()},
            ("pool_used_bytes", "Used space of the live servers"): {name: each[0] for name, each in pools.items()},
            ("pool_size_bytes", "Capacity of the live servers"): {name: each[1] for name, each in pools.items()},
        }
        for (name, says), values in gauges.items():
            family = GaugeMetricFamily(PREFIX + name, says, labels=[name.partition("_")[0]])
            for subject, value in values.items():
                family.add_metric([subject], value)
            families.append(family)
    return _render(families)


def _render(families: list[Metric]) -> bytes:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Families([family for family in families if family.samples]))
    return generate_latest(registry)


def _families(kind: str, samples: list[tuple[dict[str, str], Sample]]) -> Iterator[Metric]:
    for suffix, (field, says) in SERIES.items():
        name = f"{PREFIX}{kind}_{suffix}"
        family = (CounterMetricFamily if suffix.endswith("_total") else GaugeMetricFamily)(name, says)
        for labels, sample in samples:
            if (value := getattr(sample, field)) is not None:
                family.add_sample(name, labels, value)
        yield family


def _wait_family(samples: list[tuple[dict[str, str], Sample]]) -> Metric:
    family = CounterMetricFamily(WAIT_SERIES, "Time in which a guest waited for a resource, or for its own limit")
    for labels, sample in samples:
        for resource, seconds in msgspec.structs.asdict(sample.waits).items():
            if seconds is not None:
                family.add_sample(WAIT_SERIES, labels | {"resource": resource}, seconds)
    return family


class _Families(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families
