"""The metrics that name a project's objects, and the usage of hosts and pools, rendered for one caller."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from websockets.exceptions import WebSocketException

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import balancer_health
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.visibility import visible_state
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.host.usage.samples import HOST, Sample, UsageReport
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.service.host_connection import connect_to_host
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
}
"""The `Sample` field and the help text of each metric of a VM or host, in the order of the fields of `Point`."""
_ANSWER_S: Final = 3.0


async def ask_hosts(
    inventory: Inventory, names: Iterable[str], tls: TlsFiles | None, history_of: str = ""
) -> dict[str, UsageReport]:
    """Return the reports of those hosts that are alive and answer."""
    reports: dict[str, UsageReport] = {}

    async def ask(place: VmLocation) -> None:
        try:
            async with asyncio.timeout(_ANSWER_S):
                async with await connect_to_host(place, f"/v1/usage?history={history_of}", tls) as host:
                    reports[place.host] = msgspec.json.decode(await host.recv(), type=UsageReport)
        except (NoConsole, OSError, WebSocketException, msgspec.DecodeError):
            pass  # `host_usage_reported` and the graphs show that the host is missing.

    places = [
        VmLocation(name, host.record.console, tls=host.record.tls)
        for name in names
        if (host := inventory.hosts.get(name)) and host.lease is not None and host.record and host.record.console
    ]
    await asyncio.gather(*map(ask, places))
    return reports


async def usage_metrics(client: Client, tls: TlsFiles | None, actor: Actor = UNRESTRICTED) -> bytes:
    """Return the current usage that ``actor`` may see, in Prometheus' text format. Raises `ClientError`."""
    inventory, replicas, _ = await read_cluster(client)
    reports = await ask_hosts(inventory, inventory.hosts, tls)
    return render_usage(inventory, replicas, reports, actor) + render_balancers(await read_networks(client), actor)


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
    families = list(_families("vm", vms))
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


class _Families(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families
