"""Parsing of Prometheus rule files, and the state transitions of alerts. This module does no I/O."""

import functools
import re
from datetime import UTC, datetime
from typing import Final

import msgspec
import yaml

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import NAME, make_key, read_key
from plasmacloud.flaredb.promql.syntax import parse, read_duration
from plasmacloud.flaredb.promql.vectors import format_value

_TEMPLATE: Final = re.compile(r"\{\{-?\s*(?:(?:\$labels|\.Labels)\.(\w+)|\$value|\.Value)\s*-?\}\}")


class MetricRule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A recording or alerting rule. Exactly one of ``record`` and ``alert`` is set."""

    expr: str
    record: str = ""
    alert: str = ""
    pending_for: str = msgspec.field(default="0", name="for")
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class RuleGroup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A group of rules that are evaluated sequentially."""

    name: str
    rules: list[MetricRule]
    interval: str = "1m"


class _RuleFile(msgspec.Struct, forbid_unknown_fields=True):
    groups: list[RuleGroup]


class ActiveAlert(msgspec.Struct, frozen=True, rename="camel"):
    """A pending or firing alert in the format of the Prometheus API."""

    labels: dict[str, str]
    annotations: dict[str, str]
    state: str
    active_at: datetime
    value: str


@functools.lru_cache(maxsize=64)
def read_rules(text: str) -> list[RuleGroup]:
    """Parse and validate a rule file. Invalid content raises `BadData`."""
    try:
        groups = msgspec.convert(yaml.load(text, yaml.BaseLoader), _RuleFile).groups
    except (yaml.YAMLError, msgspec.MsgspecError, RecursionError) as error:
        raise BadData(f"invalid or unsupported rule file: {error}") from None
    if len({group.name for group in groups}) < len(groups):
        raise BadData("rule group names must be unique")
    for group in groups:
        read_duration(group.interval, f"interval of {group.name}")
        for rule in group.rules:
            try:
                if bool(rule.record) == bool(rule.alert):
                    raise BadData("a rule must have exactly one of record and alert")
                read_duration(rule.pending_for, "for")
                parse(rule.expr)
            except BadData as error:
                raise BadData(f"{group.name}, {rule.record or rule.alert}: {error}") from None
    return groups


def next_alerts(
    rule: MetricRule, before: list[ActiveAlert], found: dict[bytes, float], at_ms: int
) -> list[ActiveAlert]:
    """Return one alert for each series in ``found``.

    An alert fires once it has been active for the ``for`` duration.
    """
    now, since = datetime.fromtimestamp(at_ms / 1000, UTC), {make_key(each.labels): each.active_at for each in before}
    alerts = []
    for key, value in found.items():
        own, text = read_key(key), format_value(value)
        labels = read_key(make_key(own | _filled(rule.labels, own, text) | {NAME: "", "alertname": rule.alert}))
        active_at = since.get(make_key(labels), now)
        fires = (now - active_at).total_seconds() * 1000 >= read_duration(rule.pending_for, "for")
        alerts.append(
            ActiveAlert(labels, _filled(rule.annotations, own, text), "firing" if fires else "pending", active_at, text)
        )
    return alerts


def _filled(texts: dict[str, str], labels: dict[str, str], value: str) -> dict[str, str]:
    """Expand ``$labels`` and ``$value`` templates. Other templates are left unchanged."""
    return {
        name: _TEMPLATE.sub(lambda found: labels.get(found[1], "") if found[1] else value, text)
        for name, text in texts.items()
    }
