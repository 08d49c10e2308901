"""A machine's ``/metrics`` page: the state of its roles and their metrics, labelled by role."""

import asyncio
import functools
import re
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
    """Scrape all roles concurrently. A role that does not answer is omitted, and ``plasma_role_scraped`` says so."""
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
    scraped = GaugeMetricFamily("plasma_role_scraped", "1 if this page has the role's metrics", labels=["role"])
    for role in state.roles:
        if role.metrics:
            scraped.add_metric([role.name], role.name in texts)
        ready.add_metric([role.name], role.state == RoleState.READY)
        restarts.add_metric([role.name], role.restarts)
    families: dict[str, list[bytes]] = {}
    for name, text in texts.items():
        for part in re.split(r"\n(?=# HELP )", text):
            for family, header, samples in _with_role(part, name):
                families.setdefault(family, [header]).append(samples)
    return _render([ready, restarts, scraped]) + b"".join(part for parts in families.values() for part in parts)


@functools.lru_cache(maxsize=512)
def _with_role(text: str, role: str) -> list[tuple[str, bytes, bytes]]:
    """Return each family's name, comments and labelled samples. Parsing is slow, and most families rarely change."""
    families = []
    for family in text_string_to_metric_families(text):
        header = _render([Metric(family.name, family.documentation, family.type)])
        family.samples = [sample._replace(labels={**sample.labels, "role": role}) for sample in family.samples]
        families.append((family.name, header, _render([family]).removeprefix(header)))
    return families


def _render(metrics: Iterable[Metric]) -> bytes:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Once(metrics))
    return generate_latest(registry)
