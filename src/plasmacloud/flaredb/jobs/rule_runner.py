"""Rule evaluation for all tenants. State is stored in ChainFire, so ``for`` timers survive a leader change."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import numpy as np

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.http_api.http_client import HttpFailed, Url, client_tls, fetch
from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.jobs.rule_file import ActiveAlert, MetricRule, RuleGroup, next_alerts, read_rules
from plasmacloud.flaredb.jobs.scraper import SeriesFeed
from plasmacloud.flaredb.labels import NAME, make_key, read_key
from plasmacloud.flaredb.node.querier import QUERY_S, Querier
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.promql.engine import Evaluation
from plasmacloud.flaredb.promql.syntax import read_duration
from plasmacloud.flaredb.promql.vectors import Vector
from plasmacloud.flaredb.records import DEFAULT_TENANT, RULE_STATES, RULES

_MAX_ALERTS: Final = 500
_BY_URGENCY: Final = ("firing", "pending")

log = get_logger("flaredb")


class RuleState(msgspec.Struct, kw_only=True, rename="camel"):
    """A rule's state in the format of the Prometheus API."""

    type: str
    name: str
    query: str
    labels: dict[str, str]
    health: str = "ok"
    last_error: str = ""
    alerts: list[ActiveAlert] = []
    annotations: dict[str, str] = {}
    duration: float = 0
    state: str = "inactive"


class RuleGroupState(msgspec.Struct, kw_only=True):
    """A rule group's state. ``evaluated_ms`` is the timestamp of its last evaluation."""

    name: str
    interval: float
    evaluated_ms: int
    rules: list[RuleState]
    file: str = "rules"


class RuleRunner:
    """The rule evaluation job.

    ``own`` holds the platform's rules for the default tenant. ``receivers`` get alerts in the Alertmanager format.
    """

    def __init__(
        self, client: Client, querier: Querier, writer: SampleWriter, own: str, receivers: Sequence[Url]
    ) -> None:
        self._client = client
        self._querier = querier
        self._feed = SeriesFeed(writer)
        self._own = read_rules(own) if own else []
        self._receivers = receivers

    async def step(self) -> None:
        """Evaluate the groups that are due. Timestamps are aligned to the interval, so repeating a step is harmless."""
        files = await self._client.get(RULES, prefix=True)
        tenants = {kv.key.decode().removeprefix(RULES): read_rules(kv.value.decode()) for kv in files}
        tenants[DEFAULT_TENANT] = [
            *{each.name: each for each in (*self._own, *tenants.get(DEFAULT_TENANT, []))}.values()
        ]
        for tenant, groups in tenants.items():
            stored = (await self._client.get(RULE_STATES + tenant)).first
            before = [] if stored is None else msgspec.json.decode(stored.value, type=list[RuleGroupState])
            by_name = {state.name: state for state in before}
            if (after := [await self._group(tenant, each, by_name.get(each.name)) for each in groups]) != before:
                await self._client.put(RULE_STATES + tenant, msgspec.json.encode(after))

    async def _group(self, tenant: str, group: RuleGroup, before: RuleGroupState | None) -> RuleGroupState:
        every_ms = max(1000, read_duration(group.interval, "interval"))
        at_ms = time.time_ns() // 1_000_000 // every_ms * every_ms
        if before is not None and before.evaluated_ms == at_ms:
            return before
        known = {
            (each.name, each.query, make_key(each.labels)): each.alerts for each in (before.rules if before else ())
        }
        states, notifications = [], []
        for rule in group.rules:
            kind = "alerting" if rule.alert else "recording"
            state = RuleState(type=kind, name=rule.alert or rule.record, query=rule.expr, labels=rule.labels)
            earlier = state.alerts = known.get((state.name, state.query, make_key(state.labels)), [])
            try:
                await self._rule(tenant, rule, state, at_ms)
            except MetricsError as error:
                state.health, state.last_error = "err", str(error)
            ended = [each for each in earlier if all(each.labels != other.labels for other in state.alerts)]
            notifications += _notices(state.alerts, at_ms + 4 * max(every_ms, 60_000)) + _notices(ended, at_ms)
            state.annotations, state.duration = rule.annotations, read_duration(rule.pending_for, "for") / 1000
            state.state = min((each.state for each in state.alerts), key=_BY_URGENCY.index, default="inactive")
            states.append(state)
        await self._send(tenant, notifications)
        return RuleGroupState(name=group.name, interval=every_ms / 1000, evaluated_ms=at_ms, rules=states)

    async def _rule(self, tenant: str, rule: MetricRule, state: RuleState, at_ms: int) -> None:
        result = await self._querier.run(
            tenant, lambda select: Evaluation(select, np.array([at_ms]), timeout_s=QUERY_S).run(rule.expr)
        )
        if isinstance(result, Vector):
            found = dict(zip(result.keys, result.values[:, 0].tolist(), strict=True))
        elif isinstance(result, np.ndarray):
            found = {b"": float(result[0])}
        else:
            raise BadData("a rule must evaluate to a scalar or an instant vector")
        if rule.alert:
            state.alerts = next_alerts(rule, state.alerts, dict(sorted(found.items())[:_MAX_ALERTS]), at_ms)
            samples = {make_key(each.labels | {NAME: "ALERTS", "alertstate": each.state}): 1.0 for each in state.alerts}
        else:
            samples = {
                make_key(read_key(key) | rule.labels | {NAME: rule.record}): value for key, value in found.items()
            }
        if len(samples) < len(found):
            raise BadData(f"the rule produces series with the same labels, or more than {_MAX_ALERTS} alerts")
        await self._feed.write(tenant, repr(rule), samples, at_ms)

    async def _send(self, tenant: str, notifications: list[dict[str, Any]]) -> None:
        """Post alerts to the receivers. Firing alerts are resent at every evaluation, which covers lost requests."""
        for url in self._receivers if notifications else ():
            try:
                tls, headers = client_tls() if url.secure else None, {"x-scope-orgid": tenant}
                status = (
                    await fetch(
                        "POST", url, body=msgspec.json.encode(notifications), headers=headers, timeout_s=5, tls=tls
                    )
                ).status
            except HttpFailed:
                status = 0
            if not 200 <= status < 300:
                log.warning("could not deliver alerts to the receiver", receiver=url.netloc, status=status)


def _notices(alerts: list[ActiveAlert], ends_ms: int) -> list[dict[str, Any]]:
    ends = datetime.fromtimestamp(ends_ms / 1000, UTC)
    firing = (each for each in alerts if each.state == "firing")
    return [
        {"labels": each.labels, "annotations": each.annotations, "startsAt": each.active_at, "endsAt": ends}
        for each in firing
    ]
