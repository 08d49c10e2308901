"""Parsing and validation of Prometheus rule files. This module does no I/O."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
import yaml

from plasmacloud.base.errors import reported_as
from plasmacloud.base.files.documents import load_yaml
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import MAX_LABELS, NAME
from plasmacloud.flaredb.promql.syntax import parse, read_duration
from plasmacloud.flaredb.promql.tree import ValueType, type_of
from plasmacloud.flaredb.rules.templates import Template

_NULL: Final = ("", "~", "null", "Null", "NULL")
_INTERVAL_MS: Final = 60_000


class MetricRule(NamedTuple):
    """A recording or alerting rule. ``labels`` include those of its group."""

    name: str
    alerts: bool
    expr: str
    for_ms: int
    keep_firing_ms: int
    labels: dict[str, str]
    annotations: dict[str, str]


class RuleGroup(NamedTuple):
    """A group of rules that are evaluated in order. ``limit`` bounds each rule's series or alerts, unless it is 0."""

    name: str
    every_ms: int
    offset_ms: int
    limit: int
    rules: list[MetricRule]


class _Rule(msgspec.Struct, forbid_unknown_fields=True):
    expr: str = ""
    record: str = ""
    alert: str = ""
    pending_for: str = msgspec.field(default="0", name="for")
    keep_firing_for: str = "0"
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _Group(msgspec.Struct, forbid_unknown_fields=True):
    name: str = ""
    rules: list[_Rule] = []
    interval: str = "0"
    query_offset: str = "0"
    limit: int = 0
    labels: dict[str, str] = {}


class _File(msgspec.Struct, forbid_unknown_fields=True):
    groups: list[_Group] = []


def read_rules(text: str, *, strict: bool = True) -> list[RuleGroup]:
    """Parse a rule file, refusing what ``promtool check rules`` refuses and what cannot be evaluated (`BadData`).

    Stored files are not read ``strict``, because release 0.2.0 accepted more. Their errors show at evaluation.
    """
    try:
        document = load_yaml(text, as_strings=True) if strict else yaml.load(text, yaml.BaseLoader)
        groups = msgspec.convert(_plain(document or {}), _File, strict=False).groups
    except (yaml.YAMLError, msgspec.MsgspecError, RecursionError) as error:
        raise BadData(f"invalid rule file: {error}") from None
    if len({group.name for group in groups}) < len(groups) or (strict and not all(group.name for group in groups)):
        raise BadData("every rule group must have a name of its own")
    return [_group(each, strict=strict) for each in groups]


def is_blank(text: str) -> bool:
    """Return whether a rule file lists no groups, not even ``groups: []``. It may have been truncated."""
    try:
        document = _plain(load_yaml(text, as_strings=True) or {})
    except (yaml.YAMLError, RecursionError):
        return False
    return document == {} or (isinstance(document, str) and document in _NULL)


def _plain(value: Any) -> Any:
    """Resolve the YAML merge keys of a file, group or rule, and drop its null fields."""
    if not isinstance(value, dict):
        return value
    found = {name: each for name, each in _merged(value).items() if each not in _NULL or name not in _OPTIONAL}
    for name, each in found.items():
        if name in ("groups", "rules") and isinstance(each, list):
            found[name] = [*map(_plain, each)]
        elif isinstance(each, dict):
            found[name] = _merged(each)
    return found


_OPTIONAL: Final = (
    "groups",
    "rules",
    "labels",
    "annotations",
    "for",
    "keep_firing_for",
    "interval",
    "query_offset",
    "limit",
)


def _merged(value: dict[str, Any]) -> dict[str, Any]:
    sources, found = value.get("<<", []), dict[str, Any]()
    for source in reversed(sources) if isinstance(sources, list) else [sources]:
        if not isinstance(source, dict):
            raise BadData("invalid rule file: << needs a mapping or a list of mappings")
        found |= _merged(source)
    return found | {name: each for name, each in value.items() if name != "<<"}


def _group(group: _Group, *, strict: bool) -> RuleGroup:
    def duration(text: str, what: str) -> int:
        return read_duration(text, what, unit_required=strict)

    where, rules = f"group {group.name}", []
    try:
        every_ms, offset_ms = duration(group.interval, "interval"), duration(group.query_offset, "query_offset")
        _check_labels(group.labels)
        for number, each in enumerate(group.rules, 1):
            where = f"group {group.name}, rule {number} ({each.record or each.alert})"
            if bool(each.record) == bool(each.alert):
                raise BadData("a rule must have exactly one of record and alert")
            waits = duration(each.pending_for, "for"), duration(each.keep_firing_for, "keep_firing_for")
            rules.append(
                MetricRule(
                    each.alert or each.record,
                    bool(each.alert),
                    each.expr,
                    *waits,
                    group.labels | each.labels,
                    each.annotations,
                )
            )
            if strict:
                _check(rules[-1])
    except BadData as error:
        raise BadData(f"{where}: {error}") from None
    return RuleGroup(group.name, max(1000, every_ms or _INTERVAL_MS), offset_ms, max(0, group.limit), rules)


def _check(rule: MetricRule) -> None:
    if not rule.expr.strip():
        raise BadData("the field expr is missing")
    if type_of(parse(rule.expr)) not in (ValueType.VECTOR, ValueType.SCALAR):
        raise BadData("a rule must evaluate to a scalar or an instant vector")
    _check_labels(rule.labels)
    if not rule.alerts and (rule.annotations or rule.for_ms or rule.keep_firing_ms):
        raise BadData("a recording rule must not have annotations, for or keep_firing_for")
    if not rule.alerts and {"{", "}"} & {*rule.name}:
        raise BadData("the name of a recording rule must not contain braces; should it be in expr?")
    if "" in rule.annotations:
        raise BadData("an annotation has an empty name")
    for kind, texts in (("label", rule.labels), ("annotation", rule.annotations)) if rule.alerts else ():
        for name, text in texts.items():
            with reported_as(BadData, f"{kind} {name}", BadData):
                Template(text)


def _check_labels(labels: Mapping[str, str]) -> None:
    if "" in labels or NAME in labels:
        raise BadData(f"a label name must not be empty or {NAME}")
    if len(labels) >= MAX_LABELS:
        raise BadData(f"a series may have at most {MAX_LABELS} labels")
