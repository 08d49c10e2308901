"""Rule evaluation for all tenants. Every group has its own task, and every tenant its own query workers."""

import asyncio
import functools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.client import Client
from plasmacloud.common.http_api.http_client import Url
from plasmacloud.control.duties import repeat
from plasmacloud.control.silence import until_resumed
from plasmacloud.flaredb.errors import BadData, RegionUnavailable
from plasmacloud.flaredb.jobs.scraper import SeriesFeed
from plasmacloud.flaredb.node.querier import Querier
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.old_formats import take_active_alerts
from plasmacloud.flaredb.records import DEFAULT_TENANT, HEALTH_TENANT, RULES
from plasmacloud.flaredb.rules import reports
from plasmacloud.flaredb.rules.alerts import Notice
from plasmacloud.flaredb.rules.group_task import GroupTask, RuleServices
from plasmacloud.flaredb.rules.notifier import AlertQueue
from plasmacloud.flaredb.rules.rule_file import RuleGroup, read_rules
from plasmacloud.flaredb.storage.samples import FOREVER

_MAX_PROBLEMS: Final = 10


class _TenantRules:
    """A tenant's running groups. ``revision`` is that of its rule file, and ``error`` says why that is unusable."""

    def __init__(self, services: RuleServices) -> None:
        self.services, self.revision, self.error = services, -1, ""
        self.groups: dict[str, GroupTask] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    def configure(self, groups: list[RuleGroup]) -> None:
        """Start, change and end group tasks. A removed group ends after it has resolved its alerts."""
        names = Counter(rule.name for group in groups for rule in group.rules)
        shared = {name for name, count in names.items() if count > 1}
        wanted = {group.name: group for group in groups}
        wanted |= {name: each.group._replace(rules=[]) for name, each in self.groups.items() if name not in wanted}
        for name, group in wanted.items():
            if name in self.groups and not self.tasks[name].done():
                self.groups[name].configure(group, shared)
            else:
                self.groups[name] = GroupTask(self.services, group, shared)
                self.tasks[name] = asyncio.create_task(self.groups[name].run())
        self.groups = {name: self.groups[name] for name in wanted}

    def working(self) -> list[GroupTask]:
        """Return the groups that have rules."""
        return [each for each in self.groups.values() if each.rules]


class RuleRunner:
    """The rule evaluation of one term of leadership.

    ``own`` holds the platform's rules for the default tenant. ``receivers`` get alerts in the Alertmanager format.
    """

    def __init__(
        self, client: Client, router: RegionRouter, writer: SampleWriter, own: str, receivers: Sequence[Url]
    ) -> None:
        self._client, self._router, self._writer = client, router, writer
        self._own = read_rules(own) if own else []
        self._queues = [*map(AlertQueue, receivers)]
        self._tenants: dict[str, _TenantRules] = {}
        self._loaded = self._has_own_samples = False

    async def run(self) -> None:
        """Evaluate rules and deliver alerts until cancelled."""
        try:
            await run_until_first_ends(
                repeat("loading rules", self._load, 0.5),
                *(repeat("delivering alerts", functools.partial(self._deliver, each), 1.0) for each in self._queues),
            )
        finally:
            await cancel_all(*(task for each in self._tenants.values() for task in each.tasks.values()))

    async def answer(self, query: reports.RuleQuery) -> bytes:
        """Return rules or alerts as JSON. Raises `RegionUnavailable` while an earlier leader's alerts are restored."""
        groups = self._tenants[query.tenant].working() if query.tenant in self._tenants else []
        starting = any(each.alerts and not (each.restored or each.error) for group in groups for each in group.rules)
        if not self._loaded or (starting and query.only_alerts and not any(each.evaluated_ms for each in groups)):
            raise RegionUnavailable("the rules are being loaded; try again")
        described = (reports.describe_group(each, query.most_alerts) for each in groups)
        return await asyncio.to_thread(reports.answer, query, described)

    def problems(self) -> list[str]:
        """Describe the rules that fail or are late, and the receivers that cannot be reached."""
        found = [
            f"alerts cannot be delivered to {each.url.netloc}: {next(iter(each.problems.values()))}"
            for each in self._queues
            if each.problems
        ]
        for name, tenant in self._tenants.items():
            found += [f"the rules of tenant {name} cannot be loaded: {tenant.error}"] if tenant.error else []
            if failing := [each for group in tenant.working() for each in group.rules if each.error]:
                others = f" and {len(failing) - 1} more fail" if failing[1:] else " fails"
                found.append(f"rule {failing[0].rule.name} of tenant {name}{others}: {failing[0].error}")
            if late := [each.group.name for each in tenant.working() if each.is_late]:
                found.append(f"rule groups of tenant {name} take longer than their interval: {', '.join(late)}")
        more = [f"{len(found) - _MAX_PROBLEMS} more problems with rules"] if found[_MAX_PROBLEMS:] else []
        return [each[:300] for each in found[:_MAX_PROBLEMS]] + more

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of rules by tenant, and of deliveries by receiver."""
        tenants = {name: each.working() for name, each in self._tenants.items()}
        for kind, name, about, value in (
            (CounterMetricFamily, "rule_evaluations", "Evaluations of rules.", lambda each: each.evaluations),
            (CounterMetricFamily, "rule_failures", "Evaluations of rules that failed.", lambda each: each.failures),
            (
                CounterMetricFamily,
                "rule_missed",
                "Group evaluations skipped after a slow one.",
                lambda each: each.missed,
            ),
            (
                GaugeMetricFamily,
                "rules_failing",
                "Rules whose last evaluation failed.",
                lambda each: sum(bool(rule.error) for rule in each.rules),
            ),
            (
                GaugeMetricFamily,
                "rule_groups_late",
                "Groups that take longer than their interval.",
                lambda each: each.is_late,
            ),
            (
                GaugeMetricFamily,
                "alerts",
                "Pending and firing alerts.",
                lambda each: sum(len(rule.alerts.active) for rule in each.rules if rule.alerts),
            ),
        ):
            family = kind(f"plasma_flaredb_{name}", about, labels=["tenant"])
            for tenant, groups in tenants.items():
                if groups:
                    family.add_metric([tenant], sum(map(value, groups)))
            yield family
        for kind, name, about, value in (
            (CounterMetricFamily, "sent", "Alerts that the receiver accepted.", lambda each: each.sent),
            (
                CounterMetricFamily,
                "dropped",
                "Alerts that were rejected or did not fit in the queue.",
                lambda each: each.dropped,
            ),
            (GaugeMetricFamily, "queued", "Alerts that wait for delivery.", len),
        ):
            family = kind(f"plasma_flaredb_notifications_{name}", about, labels=["receiver"])
            for receiver in dict.fromkeys(each.url.netloc for each in self._queues):
                family.add_metric([receiver], sum(value(each) for each in self._queues if each.url.netloc == receiver))
            yield family

    async def _deliver(self, queue: AlertQueue) -> None:
        await until_resumed(self._client)
        await queue.run()

    async def _load(self) -> None:
        """Follow the changes of tenants and rule files."""
        files = await self._client.get(RULES, prefix=True, keys_only=True)
        revisions = {DEFAULT_TENANT: 0} | {kv.key.decode().removeprefix(RULES): kv.mod_revision for kv in files}
        tenants = self._router.links.map.tenants
        for name in self._tenants.keys() | revisions.keys():
            revision = revisions.get(name, 0)
            if name not in self._tenants and name in tenants and tenants[name].regions:
                self._tenants[name] = _TenantRules(await self._services(name))
            if (tenant := self._tenants.get(name)) is None:
                continue
            if tenant.revision != revision:
                stored = (await self._client.get(RULES + name)).first
                try:
                    text = "" if stored is None else stored.value.decode(errors="replace")
                    groups = await asyncio.to_thread(read_rules, text, strict=False)
                    own = self._own if name == DEFAULT_TENANT else []
                    tenant.configure([*{each.name: each for each in (*own, *groups)}.values()])
                    tenant.error = ""
                except BadData as error:
                    tenant.error = str(error)
                tenant.revision = revision
            if name not in revisions and all(each.done() for each in tenant.tasks.values()):
                del self._tenants[name]
        self._loaded = True

    async def _services(self, name: str) -> RuleServices:
        inherited = await take_active_alerts(self._client, name)
        querier = Querier(self._router, quick=2, most=math.inf)
        notify, input_of = functools.partial(self._notify, name), functools.partial(self._input_of, name)
        return RuleServices(name, querier, SeriesFeed(self._writer), notify, inherited, input_of)

    async def _input_of(self, name: str, group: RuleGroup) -> str:
        """Return the tenant that a group reads. After an upgrade, the platform's alerts wait for the first scrape."""
        if not any(group is each for each in self._own) or not self._router.has_regions(HEALTH_TENANT):
            return name
        self._has_own_samples = self._has_own_samples or await self._router.has_samples(HEALTH_TENANT, [[]], 0, FOREVER)
        return HEALTH_TENANT if self._has_own_samples else name

    def _notify(self, tenant: str, notices: list[Notice]) -> None:
        for queue in self._queues:
            queue.add(tenant, notices)
