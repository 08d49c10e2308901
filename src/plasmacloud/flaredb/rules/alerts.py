"""The alerts of one rule, and their transitions from pending to firing to resolved. This module does no I/O."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import NAME, make_key, read_key
from plasmacloud.flaredb.promql.context import Value
from plasmacloud.flaredb.rules.rule_file import MetricRule
from plasmacloud.flaredb.rules.template_functions import Sample
from plasmacloud.flaredb.rules.templates import Template

MAX_ALERTS: Final = 500_000
"""The maximum number of alerts of one rule."""
_MAX_CHARS: Final = 1000 * MAX_ALERTS
RESEND_MS: Final = 60_000


class Alert(msgspec.Struct, gc=False):
    """An active alert. ``source`` is the series that it came from, and ``missing_ms`` the time when that ended."""

    source: bytes
    annotations: dict[str, str]
    value: Value
    active_ms: int
    firing: bool = False
    missing_ms: int | None = None
    sent_ms: int | None = None


class Notice(NamedTuple):
    """What a receiver is told about the alert with the label set ``key``. A resolved alert ends at once."""

    key: bytes
    annotations: dict[str, str]
    starts_ms: int
    ends_ms: int


class RuleAlerts:
    """The state of an alerting rule. ``active`` maps label sets to alerts, and is replaced rather than modified."""

    def __init__(self, rule: MetricRule) -> None:
        self.active: dict[bytes, Alert] = {}
        self.configure(rule)

    def configure(self, rule: MetricRule) -> None:
        """Adopt an edited version of the rule. Its alerts stay active."""
        self.rule, self._edited = rule, True
        self._labels, self._annotations = map(_templates, (rule.labels, rule.annotations))

    def restore(self, since_ms: Mapping[bytes, int], evaluated_ms: int) -> None:
        """Adopt the alerts of an earlier leader, given the time since when each was active."""
        self.active = {
            key: Alert(b"", {}, 0.0, at_ms, firing=evaluated_ms - at_ms >= self.rule.for_ms)
            for key, at_ms in since_ms.items()
        }

    def advance(
        self, found: Mapping[bytes, Value], at_ms: int, limit: int, query: Callable[[str], list[Sample]]
    ) -> list[Notice]:
        """Apply the result of an evaluation, and return the alerts that it resolves.

        After a `MetricsError`, nothing has changed.
        """
        rule, active, now, chars = self.rule, dict[bytes, Alert](), at_ms / 1000, 0
        if len(found) > (most := min(limit or MAX_ALERTS, MAX_ALERTS)):
            raise MetricsError(f"exceeded the limit of {most} with {len(found)} alerts")
        same_labels = not self._edited and not any(each.changes for each in self._labels.values())
        keys = {alert.source: key for key, alert in self.active.items()} if same_labels else {}
        changing = {name: each for name, each in self._annotations.items() if each.changes}
        for source, value in found.items():
            known = keys.get(source)
            own = read_key(source) if changing or known is None else {}
            labels = {} if known else {name: each.expand(own, value, now, query) for name, each in self._labels.items()}
            key = known or make_key(own | labels | {NAME: "", "alertname": rule.name})
            if key in active:
                raise MetricsError("the result has series with the same labels after the alert's labels are applied")
            before = self.active.get(key) or Alert(source, {}, value, at_ms)
            texts = {
                name: each.expand(own, value, now, query)
                for name, each in (changing if known else self._annotations).items()
            }
            annotations = texts if not known else before.annotations | texts if texts else before.annotations
            if (chars := chars + len(key) + sum(map(len, annotations.values()))) > _MAX_CHARS:
                raise MetricsError(f"the alerts' labels and annotations exceed {_MAX_CHARS} characters")
            firing = before.firing or at_ms - before.active_ms >= rule.for_ms
            active[key] = Alert(source, annotations, value, before.active_ms, firing, None, before.sent_ms)
        for key, alert in self.active.items():
            missing_ms = at_ms if alert.missing_ms is None else alert.missing_ms
            if key not in active and alert.firing and at_ms - missing_ms < rule.keep_firing_ms:
                active[key] = msgspec.structs.replace(alert, missing_ms=missing_ms)
        resolved = self.resolved(self.active.keys() - active.keys(), at_ms)
        self.active, self._edited = active, False
        return resolved

    def resolved(self, keys: Iterable[bytes], at_ms: int) -> list[Notice]:
        """Return the notices that end those of these alerts that are firing."""
        return [self._notice(key, self.active[key], at_ms) for key in keys if self.active[key].firing]

    def due(self, at_ms: int, every_ms: int) -> list[Notice]:
        """Return the firing alerts that are new or have to be repeated, and note that they were sent."""
        notices, ends_ms = [], at_ms + 4 * max(every_ms, RESEND_MS)
        for key, alert in self.active.items():
            if alert.firing and (alert.sent_ms is None or at_ms - alert.sent_ms >= RESEND_MS):
                alert.sent_ms = at_ms
                notices.append(self._notice(key, alert, ends_ms))
        return notices

    def _notice(self, key: bytes, alert: Alert, ends_ms: int) -> Notice:
        return Notice(key, alert.annotations, min(alert.active_ms + self.rule.for_ms, ends_ms), ends_ms)


def _templates(texts: Mapping[str, str]) -> dict[str, Template]:
    found = {}
    for name, text in texts.items():
        try:
            found[name] = Template(text)
        except BadData:  # Release 0.2.0 accepted any text, and left what it did not understand unchanged.
            found[name] = Template(text.replace("{{", '{{"{{"}}'))
    return found
