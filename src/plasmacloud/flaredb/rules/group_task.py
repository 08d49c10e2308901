"""The evaluation of one rule group on its own schedule.

Alerts are kept in memory. As in Prometheus, the series ``ALERTS_FOR_STATE`` records since when each has been active, so
that ``for`` timers survive a change of the leader.
"""

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.flaredb.errors import BadData, MetricsError, RegionUnavailable
from plasmacloud.flaredb.formats.histograms import encode_histogram
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.jobs.scraper import SeriesFeed
from plasmacloud.flaredb.labels import NAME, LabelMatcher, make_key, read_key
from plasmacloud.flaredb.node.querier import QUERY_S, Querier
from plasmacloud.flaredb.promql import tree
from plasmacloud.flaredb.promql.context import Value
from plasmacloud.flaredb.promql.engine import Evaluation
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.vectors import Vector, without_name
from plasmacloud.flaredb.rules.alerts import Notice, RuleAlerts
from plasmacloud.flaredb.rules.rule_file import MetricRule, RuleGroup
from plasmacloud.flaredb.rules.template_functions import Sample

_FOR_STATE: Final = "ALERTS_FOR_STATE"
_RESTORED_FOR_MS: Final = 3_600_000
"""How long alerts survive without a leader."""
_RETRY_S: Final = 2.0

log = get_logger("flaredb")


class RuleServices(NamedTuple):
    """What a tenant's groups share. ``inherited`` maps the labels of release 0.2.0's alerts to their start."""

    tenant: str
    querier: Querier
    feed: SeriesFeed
    notify: Callable[[list[Notice]], None]
    inherited: Mapping[bytes, int]
    input_of: Callable[[RuleGroup], Awaitable[str]]
    """Returns the tenant that a group's expressions read."""


@dataclass
class RuleState:
    """A rule and the outcome of its last evaluation. ``shares_name`` is true if the tenant has others of its name."""

    rule: MetricRule
    source: str
    alerts: RuleAlerts | None
    shares_name: bool = False
    restored: bool = False
    evaluated_ms: int = 0
    took_s: float = 0.0
    error: str = ""


class GroupTask:
    """A rule group at work. ``missed`` counts the evaluations that were skipped after a slow one."""

    def __init__(self, services: RuleServices, group: RuleGroup, shared_names: set[str]) -> None:
        self.group, self.rules = group, list[RuleState]()
        self.evaluated_ms = self.evaluations = self.failures = self.missed = 0
        self.took_s = 0.0
        self._services = services
        self._began_s: float | None = None
        self._removed: list[RuleState] = []
        self._changed = asyncio.Event()
        self.configure(group, shared_names)

    @property
    def is_late(self) -> bool:
        """Whether the last evaluation, or the one in progress, has taken longer than the interval."""
        running_s = 0 if self._began_s is None else time.monotonic() - self._began_s
        return max(self.took_s, running_s) * 1000 > self.group.every_ms

    def configure(self, group: RuleGroup, shared_names: set[str]) -> None:
        """Adopt a new version of the group. A rule keeps its alerts if its name and labels are unchanged."""
        before, rules = {each.source: each for each in self.rules}, list[RuleState]()
        seen = dict[str, int]()
        for rule in group.rules:
            name = repr((group.name, rule.name, rule.alerts, sorted(rule.labels.items())))
            seen[name] = seen.get(name, 0) + 1
            state = before.pop(source := f"{name}{seen[name]}", None) or RuleState(
                rule, source, RuleAlerts(rule) if rule.alerts else None
            )
            state.rule, state.shares_name = rule, rule.name in shared_names
            rules.append(state)
        self.group, self.rules = group, rules
        self._removed += before.values()
        self._changed.set()

    async def run(self) -> None:
        """Evaluate the group until it has no rules. Timestamps are aligned, so a successor may repeat an evaluation."""
        while self.rules or self._removed:
            every_ms, edited = self.group.every_ms, self._changed.is_set()
            self._changed.clear()
            at_ms = max(self.evaluated_ms, time.time_ns() // 1_000_000 // every_ms * every_ms)
            self.missed += (
                max(0, (at_ms - self.evaluated_ms) // every_ms - 1) if self.evaluated_ms and not edited else 0
            )
            self._began_s = time.monotonic()
            await self._retire(at_ms)
            complete = all([await self._evaluate(each, at_ms) for each in self.rules])
            self.evaluated_ms, self.took_s, self._began_s = at_ms, time.monotonic() - self._began_s, None
            while self.rules and not self._changed.is_set() and (left_s := (at_ms + every_ms) / 1000 - time.time()) > 0:
                if left_s > every_ms / 1000 + 1:  # The clock was set back.
                    self.evaluated_ms = 0
                    break
                await asyncio.sleep(min(left_s, 0.5))
                if not complete and left_s > _RETRY_S:
                    await asyncio.sleep(_RETRY_S - 0.5)
                    break

    async def _retire(self, at_ms: int) -> None:
        """Resolve the alerts of removed rules, and mark their series as stale."""
        while self._removed:
            state = self._removed.pop()
            if state.alerts is not None:
                self._services.notify(state.alerts.resolved(state.alerts.active, at_ms))
            try:
                await self._services.feed.write(
                    self._services.tenant, state.source, {}, at_ms - self.group.offset_ms + 1
                )
            except PlasmaError as error:
                log.info(
                    "the series of a removed rule were not marked as stale", rule=state.rule.name, problem=str(error)
                )

    async def _evaluate(self, state: RuleState, at_ms: int) -> bool:
        """Evaluate a rule and record the outcome. Return False if it should be tried again soon."""
        services, began_s, error, complete = self._services, time.monotonic(), "", True
        try:
            rule = state.rule
            evaluate = functools.partial(_instant, query=rule.expr, at_ms=at_ms - self.group.offset_ms)
            found = await services.querier.run(await services.input_of(self.group), evaluate)
            work = functools.partial(self._work, state, rule, found, at_ms)
            samples, notices = await services.querier.run(services.tenant, work)
            try:
                await services.feed.write(services.tenant, state.source, samples, at_ms - self.group.offset_ms)
            finally:  # Alerts must go out even if their series cannot be written.
                services.notify(notices)
        except PlasmaError as failure:
            error, complete = str(failure), not isinstance(failure, RegionUnavailable)
        except Exception as failure:  # One rule must not stop the others.
            error = f"internal error: {failure!r}"
            if error != state.error:
                log.error("rule evaluation failed", tenant=services.tenant, rule=state.rule.name, exc_info=True)
        if error and state.alerts is not None and state.restored:  # A failure must not let firing alerts time out.
            services.notify(state.alerts.due(at_ms, self.group.every_ms))
        if error and error != state.error:
            log.warning("rule evaluation failed", tenant=services.tenant, rule=state.rule.name, problem=error)
        state.evaluated_ms, state.took_s, state.error = at_ms, time.monotonic() - began_s, error
        self.evaluations, self.failures = self.evaluations + 1, self.failures + bool(error)
        return complete

    def _work(
        self, state: RuleState, rule: MetricRule, found: dict[bytes, Value], at_ms: int, source: SampleSource
    ) -> tuple[dict[bytes, float | bytes], list[Notice]]:
        """Return the samples and notices for a rule's result. This runs on a worker thread."""
        group, alerts = self.group, state.alerts
        if alerts is None:
            samples = {
                make_key(read_key(key) | rule.labels | {NAME: rule.name}): encode_histogram(value)
                if isinstance(value, Histogram)
                else value
                for key, value in found.items()
            }
            if len(samples) < len(found):
                raise MetricsError("the result has series with the same labels after the rule's labels are applied")
            if 0 < group.limit < len(samples):
                raise MetricsError(f"exceeded the limit of {group.limit} with {len(samples)} series")
            return samples, []

        @functools.cache
        def query(text: str) -> list[Sample]:
            return [Sample(read_key(key), value) for key, value in _instant(source, text, at_ms).items()]

        if alerts.rule != rule:
            alerts.configure(rule)
        if not state.restored:
            self._restore(state, alerts, source, at_ms)
        resolved = alerts.advance(found, at_ms, group.limit, query)
        state.restored = True
        return _series(alerts), resolved + alerts.due(at_ms, group.every_ms)

    def _restore(self, state: RuleState, alerts: RuleAlerts, source: SampleSource, at_ms: int) -> None:
        rule, group = state.rule, self.group
        fixed = {name: text for name, text in rule.labels.items() if "{{" not in text} | {"alertname": rule.name}
        selector = tree.Selector(
            (LabelMatcher(NAME, "=", _FOR_STATE), *(LabelMatcher(name, "=", text) for name, text in fixed.items()))
        )
        lookback_ms = max(_RESTORED_FOR_MS, 2 * group.every_ms)
        found = _instant(
            source._replace(replica_labels=(), tiers=(), floor_ms=0), selector, at_ms - group.offset_ms, lookback_ms
        )
        since_ms = {key: at for key, at in self._services.inherited.items() if fixed.items() <= read_key(key).items()}
        since_ms |= {
            without_name(key): round(value * 1000)
            for key, value in found.items()
            if isinstance(value, float) and 0 <= value * 1000 <= at_ms
        }
        # An alert that may belong to another rule of this name keeps its timer, but is not resolved from here.
        alerts.restore(since_ms, 0 if state.shares_name else at_ms - group.every_ms)
        if not state.shares_name:
            self._services.feed.adopt(self._services.tenant, state.source, [*_series(alerts)])


def _instant(
    source: SampleSource, query: str | tree.Node, at_ms: int, lookback_ms: int = 300_000
) -> dict[bytes, Value]:
    evaluation = Evaluation(source, np.array([at_ms]), timeout_s=QUERY_S, lookback_ms=lookback_ms)
    if isinstance(result := evaluation.run(query), np.ndarray):
        return {b"": float(result[0])}
    if not isinstance(result, Vector):
        raise BadData("a rule must evaluate to a scalar or an instant vector")
    return dict(zip(result.keys, map(evaluation.context.value, result.values[:, 0].tolist()), strict=True))


def _series(alerts: RuleAlerts) -> dict[bytes, float | bytes]:
    """Return the samples of ``ALERTS`` and ``ALERTS_FOR_STATE``. The writer sorts the labels of a new series."""
    for_state = make_key({NAME: _FOR_STATE})
    by_state = [make_key({NAME: "ALERTS", "alertstate": each}) for each in ("pending", "firing")]
    samples: dict[bytes, float | bytes] = {}
    for key, alert in alerts.active.items():
        own = _without_state(key) if b"\xfdalertstate\xff" in key else key
        samples[by_state[alert.firing] + own], samples[for_state + key] = 1.0, alert.active_ms / 1000
    return samples


def _without_state(key: bytes) -> bytes:
    return make_key(read_key(key) | {"alertstate": ""})
