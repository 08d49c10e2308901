"""The state of rules and alerts in the format of the Prometheus API."""

from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import dropwhile, islice
from typing import Any

import msgspec

from plasmacloud.flaredb.labels import LabelMatcher, make_key, read_key
from plasmacloud.flaredb.promql.vectors import format_value
from plasmacloud.flaredb.rules.alerts import Alert
from plasmacloud.flaredb.rules.group_task import GroupTask, RuleState
from plasmacloud.flaredb.storage.series_table import LabelColumns


class RuleQuery(msgspec.Struct, frozen=True):
    """A request for a tenant's rules or, with ``only_alerts``, its alerts. Empty filters select everything."""

    tenant: str
    only_alerts: bool = False
    kind: str = ""
    groups: list[str] = []
    names: list[str] = []
    most_alerts: int | None = None
    files: list[str] = []
    selectors: list[list[LabelMatcher]] = []
    most_groups: int | None = None
    first_group: str = ""


def describe_group(task: GroupTask, most_alerts: int | None) -> dict[str, Any]:
    """Describe a group, with up to ``most_alerts`` alerts for each rule."""
    return {
        "name": task.group.name,
        "file": "rules",
        "interval": task.group.every_ms / 1000,
        "limit": task.group.limit,
        "evaluationTime": task.took_s,
        "lastEvaluation": _time(task.evaluated_ms),
        "evaluated_ms": task.evaluated_ms,
        "late": task.is_late,
        "missedEvaluations": task.missed,
        "rules": [_rule(each, most_alerts) for each in task.rules],
    }


def answer(query: RuleQuery, groups: Iterable[dict[str, Any]]) -> bytes:
    """Filter described groups, and return the ``data`` of the response as JSON."""

    def selected(rule: dict[str, Any]) -> bool:
        if any(query.selectors) and not LabelColumns([make_key(rule["labels"])]).match(query.selectors, 1)[0]:
            return False
        return rule["type"].startswith(query.kind) and (not query.names or rule["name"] in query.names)

    if query.only_alerts:
        alerts = [alert for group in groups for rule in group["rules"] for alert in rule["alerts"]]
        return msgspec.json.encode({"alerts": alerts})
    shown = [
        group | {"rules": rules}
        for group in dropwhile(lambda each: query.first_group not in ("", each["name"]), groups)
        if not query.files or group["file"] in query.files
        if (not query.groups or group["name"] in query.groups) and (rules := [*filter(selected, group["rules"])])
    ]
    page = shown[: query.most_groups]
    following = {"groupNextToken": shown[len(page)]["name"]} if len(page) < len(shown) else {}
    return msgspec.json.encode({"groups": page, **following})


def _rule(state: RuleState, most_alerts: int | None) -> dict[str, Any]:
    rule, active = state.rule, {} if state.alerts is None else state.alerts.active
    return {
        "type": "alerting" if rule.alerts else "recording",
        "name": rule.name,
        "query": rule.expr,
        "labels": rule.labels,
        "annotations": rule.annotations,
        "duration": rule.for_ms / 1000,
        "keepFiringFor": rule.keep_firing_ms / 1000,
        "health": "err" if state.error else "ok" if state.evaluated_ms else "unknown",
        "lastError": state.error,
        "evaluationTime": state.took_s,
        "lastEvaluation": _time(state.evaluated_ms),
        "state": "firing" if any(each.firing for each in active.values()) else "pending" if active else "inactive",
        "alerts": [_alert(*each) for each in islice(active.items(), most_alerts)],
    }


def _alert(key: bytes, alert: Alert) -> msgspec.Raw:
    described = {
        "labels": read_key(key),
        "annotations": alert.annotations,
        "state": "firing" if alert.firing else "pending",
        "activeAt": _time(alert.active_ms),
        "value": format_value(alert.value if isinstance(alert.value, float) else 0.0),
    }
    kept = {} if alert.missing_ms is None else {"keepFiringSince": _time(alert.missing_ms)}
    return msgspec.Raw(msgspec.json.encode(described | kept))


def _time(at_ms: int) -> datetime:
    return datetime.fromtimestamp(at_ms / 1000, UTC)
