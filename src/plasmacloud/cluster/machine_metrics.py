"""A machine's ``/metrics`` page: the state of its roles and their metrics, labelled by role."""

import asyncio
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.cluster.supervisor.machine_state import MachineState
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.readiness import ask


class _Once(Collector):
    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = tuple(metrics)

    def collect(self) -> Iterable[Metric]:
        return self._metrics


async def collect(state: MachineState, tls: TlsFiles | None) -> bytes:
    """Scrape all roles concurrently. A role that does not answer is omitted; ``plasma_role_ready`` shows its state."""
    # Usage is left out: it names the VMs of all projects, and every API server would repeat it.
    urls = [role.metrics + ("?usage=false" if role.name == "api" and role.metrics else "") for role in state.roles]
    pages = await asyncio.gather(*(_page(url, tls) for url in urls))
    texts = {role.name: page for role, page in zip(state.roles, pages, strict=True) if page}
    return await asyncio.to_thread(merge, state, texts)


async def _page(url: str, tls: TlsFiles | None) -> str:
    if not url:
        return ""
    try:
        answer = await ask("GET", url, tls)
    except PlasmaError:
        return ""
    return answer.body.decode(errors="replace") if answer.status == 200 else ""


def merge(state: MachineState, texts: dict[str, str]) -> bytes:
    """Merge the roles' Prometheus pages, given by role name in ``texts``, into one."""
    ready = GaugeMetricFamily("plasma_role_ready", "1 if the role is ready", labels=["role"])
    restarts = GaugeMetricFamily("plasma_role_restarts", "Number of restarts of the role", labels=["role"])
    for role in state.roles:
        ready.add_metric([role.name], role.state == RoleState.READY)
        restarts.add_metric([role.name], role.restarts)
    families: dict[str, Metric] = {}
    for name, text in texts.items():
        for family in text_string_to_metric_families(text):
            merged = families.setdefault(family.name, Metric(family.name, family.documentation, family.type))
            merged.samples += [sample._replace(labels={**sample.labels, "role": name}) for sample in family.samples]
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Once([ready, restarts, *families.values()]))
    return generate_latest(registry)
