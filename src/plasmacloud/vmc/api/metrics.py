"""``/metrics``: the state of all VMs, hosts and pools in one scrape, plus this server's request counts."""

import asyncio
import contextlib
import time
from collections import Counter as Count
from collections.abc import Iterable, Iterator
from typing import Final

from litestar import Response, get
from litestar.types import Scope
from prometheus_client import CollectorRegistry, Counter, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.guard import actor_of, lists
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import balancer_health, judge_networks, needed_uplinks
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.control.conditions import Effect
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.metrics import render_staleness
from plasmacloud.identity.verifier import Verifier
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.api.usage import usage_metrics
from plasmacloud.vmc.model.assessment import FEW_VMS, Summary, is_accessible, is_current, read_summary
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.service.host_status import HOST_STATES, host_statuses
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.service.protection import once_placed, read_protections
from plasmacloud.vmc.service.vm_state import VM_STATES, is_too_large, state_of
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.vms.reads import read_keys, read_networks
from plasmacloud.vmc.sites.records import PREFIX as SITES
from plasmacloud.vmc.sites.records import SiteState
from plasmacloud.vmc.sites.status import site_status

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_PREFIX: Final = "plasma_vmc_"
_MIB: Final = 1 << 20
_STORE_S: Final = 1.0
"""How long a scrape waits for a sign of life from the store. Scrapers must not time out first."""


class _Once(Collector):
    """A collector for a fixed set of metrics."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = tuple(metrics)

    def collect(self) -> Iterable[Metric]:
        return self._metrics


class Metrics:
    """The metrics of one API server. With ``verifier``, they include the age of its IAM data."""

    def __init__(self, verifier: Verifier | None) -> None:
        self._verifier = verifier
        self._own = CollectorRegistry()
        labels = ["method", "path", "status"]
        self._requests = Counter(_PREFIX + "http_requests", "Answered requests", labels, registry=self._own)

    def count(self, method: str, scope: Scope, status: int) -> None:
        path = str(scope.get("path_template") or "other")
        self._requests.labels(method if path != "other" else "other", path, str(status)).inc()

    def render(self) -> bytes:
        identities = render_staleness(self._verifier) if self._verifier is not None else b""
        return generate_latest(self._own) + identities


def _render(metrics: Iterable[Metric]) -> bytes:
    registry = CollectorRegistry()
    registry.register(_Once(metrics))
    return generate_latest(registry)


@get("/metrics", summary="Prometheus metrics", media_type="text/plain", opt=lists("vm.read"), tags=["process"])
async def get_metrics(
    client: Client, metrics: Metrics, pools: PoolAccess, scope: Scope, usage: bool = True
) -> Response[bytes]:
    """Return the metrics of the hosts and of the caller's VMs. Scraping any one API server is enough.

    With `usage`, they include the usage and the load balancers that the caller may see. While the store is
    unavailable, ``plasma_vmc_store_up`` is 0 and only this server's own metrics follow.
    """
    try:
        async with asyncio.timeout(_STORE_S):
            summary, _ = await read_summary(client)
        page = await _visible_page(client, actor_of(scope), summary)
        page += await usage_metrics(client, pools.tls, actor_of(scope)) if usage else b""
    except (ClientError, TimeoutError):
        summary, page = None, b""
    up = GaugeMetricFamily(_PREFIX + "store_up", "1 if the store answered during this scrape", bool(page))
    what = "The store revision that the published assessment covers, or 0 if it is missing or outdated"
    assessed = GaugeMetricFamily(_PREFIX + "assessed_revision", what, summary.revision if summary else 0)
    return Response(page + _render([up, assessed]) + metrics.render(), media_type=CONTENT_TYPE)


async def _visible_page(client: Client, actor: Actor, summary: Summary | None) -> bytes:
    """Return the cluster's metrics. Those that depend on all VMs are left out for a caller who may not see some."""
    if not actor.unrestricted:
        inventory = await read_inventory(client)
        if len(visible := [vm for name, vm in inventory.vms.items() if actor.may("vm.read", name)]) < len(
            inventory.vms
        ):
            return _render([_vms_by_state(visible, inventory)])
    if summary is not None and (summary.vms > FEW_VMS or await is_current(client, summary)):
        return summary.metrics.encode()
    losses, site = (await read_protections(client)).losses, SiteState.of(await read_keys(client, SITES))
    # The alerts for lost hosts and VMs must work without an assessor, but all servers must not simulate in its place.
    simulate = len(losses.inventory.vms) <= FEW_VMS or not await is_accessible(client)
    return cluster_page(losses, await read_networks(client), site, simulate=simulate)


def cluster_page(losses: MachineLosses, networks: NetworkState, site: SiteState, *, simulate: bool = True) -> bytes:
    """Render the metrics of the whole cluster. Without ``simulate``, no host counts as safe to lose.

    The members of any project may read this page, so it names nothing that belongs to one. `usage` has such series.
    """
    inventory, may_die = losses.inventory, False
    if simulate and any(host.lease for host in inventory.hosts.values()):
        may_die = not any(map(losses.with_state(once_placed(inventory), losses.store).risks, inventory.hosts))
    what = "Space level of a storage server's file system: 0 ok, 1 nearly full, 2 no new replicas, 3 full"
    levels = GaugeMetricFamily(_PREFIX + "drive_space_level", what, labels=["pool", "server", "mount"])
    for server in losses.disks.servers.values():
        for usage in server.file_systems:
            levels.add_metric([server.pool, server.name, usage.mount], usage.level)
    plane = _plane_metrics(inventory, may_die=may_die)
    return _render([*plane, *_network_metrics(networks), levels, *_site_metrics(inventory, site)])


def _network_metrics(networks: NetworkState) -> list[Metric]:
    what = "1 if the networks can survive the loss of any one host"
    safe = GaugeMetricFamily("plasma_network_safe", what, judge_networks(networks).safe)
    what = "0 if an uplink that routers use has no carrier on a host, or none of its next hops answers that host"
    uplinks = GaugeMetricFamily("plasma_network_uplink_up", what, labels=["host", "uplink"])
    down = GaugeMetricFamily("plasma_network_balancers_down", "Load balancers whose members are all unavailable")
    with contextlib.suppress(NetworkError):  # An unreadable topology is not safe.
        needed = needed_uplinks(networks)
        for name, host in networks.hosts.items():
            silent = networks.paths[name].silent if name in networks.paths else ()
            for uplink in needed.keys() & {*host.uplinks, *host.failed_uplinks}:
                uplinks.add_metric([name, uplink], uplink in host.uplinks and uplink not in silent)
        members = [states.values() for states in balancer_health(networks).values() if states]
        down.add_metric([], sum(not any(state.may_serve for state in states) for states in members))
    return [safe, uplinks, down]


def _site_metrics(inventory: Inventory, site: SiteState) -> list[Metric]:
    status = site_status(inventory, site, time.time_ns(), ())
    if not (items := [item for item in status.items if item.kind == "vm"]):
        return []
    lag_s, problems = max(item.lag_s or 0.0 for item in items), sum(bool(item.problem) for item in items)
    return [
        GaugeMetricFamily(_PREFIX + "site_lag_seconds", "The highest lag of a standby at either site", lag_s),
        GaugeMetricFamily(_PREFIX + "site_problems", "Replicated VMs that lag or need an operator", problems),
    ]


def _plane_metrics(inventory: Inventory, *, may_die: bool) -> Iterator[Metric]:
    """Yield the metrics of VMs, hosts and pools, starting with the one to alert on."""
    yield GaugeMetricFamily(_PREFIX + "any_host_may_die", "1 if all VMs would fit after losing any one host", may_die)
    hosts = host_statuses(inventory)
    yield _vms_by_state(inventory.vms.values(), inventory)
    yield _by_state("hosts", HOST_STATES, (host.state for host in hosts))
    failing = GaugeMetricFamily(_PREFIX + "failing_checks", "Conditions that machines report, without notes")
    conditions = (condition for each in inventory.conditions.values() for condition in each)
    failing.add_metric([], sum(condition.effect.includes(Effect.WARN) for condition in conditions))
    yield failing
    for name, what in (("memory_bytes", "Memory for guests"), ("memory_taken_bytes", "Memory allocated to guests")):
        family = GaugeMetricFamily(f"{_PREFIX}host_{name}", what, labels=["host"])
        for host in hosts:
            mib = host.memory_mib if name == "memory_bytes" else host.memory_taken_mib
            if mib is not None:
                family.add_metric([host.name], mib * _MIB)
        yield family
    free = GaugeMetricFamily(_PREFIX + "pool_free_bytes", "Free space for disks", labels=["pool"])
    for pool in inventory.pools.values():
        free.add_metric([pool.name], pool.free_bytes)
    yield free


def _vms_by_state(vms: Iterable[Vm], inventory: Inventory) -> Metric:
    """Count VMs by state. Those that fit no host have a label of their own, so that they raise no alert."""
    states = ("too-large" if is_too_large(vm, inventory) else state_of(vm, inventory) for vm in vms)
    return _by_state("vms", (*VM_STATES, "too-large"), states)


def _by_state(what: str, states: Iterable[str], found: Iterable[str]) -> Metric:
    family = GaugeMetricFamily(_PREFIX + what, f"Number of {what} in each state", labels=["state"])
    for state, number in {**dict.fromkeys(states, 0), **Count(found)}.items():
        family.add_metric([state], number)
    return family
