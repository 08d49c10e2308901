"""Rule files, templates and the life of an alert."""

import asyncio
from unittest import mock

import msgspec
import pytest
from memory_flaredb import MemoryStore

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import LabelMatcher, make_key, read_key
from plasmacloud.flaredb.rules import reports
from plasmacloud.flaredb.rules.alerts import RuleAlerts
from plasmacloud.flaredb.rules.group_task import GroupTask
from plasmacloud.flaredb.rules.rule_file import read_rules
from plasmacloud.flaredb.rules.runner import RuleRunner
from plasmacloud.flaredb.rules.template_functions import Sample
from plasmacloud.flaredb.rules.templates import Template

LABELS = {"instance": "db1.example.org:9100", "disk": "sda"}
EXPANSIONS = {
    "{{ $labels }} {{ .Labels.disk }}{{ $labels.none }}": "map[disk:sda instance:db1.example.org:9100] sda",
    "{{ $value }} {{ $value | humanize }} {{ humanize1024 $value }}": "1.2345675e+06 1.235M 1.177Mi",
    "{{ 0.91234 | humanizePercentage }} {{ humanize 0.00012 }} {{ humanize 0 }}": "91.23% 120u 0",
    "{{ humanizeDuration $value }}|{{ humanizeDuration -0.25 }}": "14d 6h 56m 7s|-250ms",
    "{{ humanizeTimestamp 86400.5 }}": "1970-01-02 00:00:00.5 +0000 UTC",
    '{{ (toTime now).Format "2006-01-02 15:04" }} {{ parseDuration "90m" | toDuration }}': "1970-01-01 00:01 1h30m0s",
    '{{ printf "%.2f|%5s|%-3d|%q|%v%%" $value "a" 7 "b" 1.5 }}': '1234567.50|    a|7  |"b"|1.5%',
    '{{ printf "%d %s" 1.5 }} {{ print 1 2 "a" 3 }}': "%!d(float64=1.5) %!s(MISSING) 1 2a3",
    '{{ if eq $labels.disk "a" "b" }}1{{ else if and $labels.disk (gt $value 5.0) }}2{{ else }}3{{ end }}': "2",
    "{{ with $labels.none }}1{{ else with $d := $labels.disk }}{{ . }}{{ $d | toUpper }}{{ end }}": "sdaSDA",
    "{{ range $name, $_ := $labels }}{{ $name }} {{ end -}} \n {{- /* comment */ -}} .": "disk instance .",
    '{{ range query "up" | sortByLabel "n" }}{{ if not .Value }}{{ continue }}{{ end }}{{ .Labels.n }}{{ end }}': "bc",
    '{{ query "up" | first | value }} {{ (index (query "up") 1).Labels.n }} {{ len $labels }}': "1 a 2",
    "{{ $n := 0 }}{{ range 5 }}{{ $n = . }}{{ if ge . 2 }}{{ break }}{{ end }}{{ end }}{{ $n }}": "2",
    '{{ define "two" }}{{ .arg1 }}{{ .arg0 }}{{ end }}{{ template "two" (args 1 "}}") }}': "}}1",
    '{{ $labels.instance | reReplaceAll "([a-z]+)1.*" "${1}x" | title }} {{ match "^s" $labels.disk }}': "Dbx true",
    '{{ stripPort $labels.instance }} {{ stripDomain $labels.instance }} {{ or "" "c" }}': "db1.example.org db1:9100 c",
    "{{ $value.x }}": "<error expanding template: can't evaluate field x in 1.2345675e+06>",
    "{{ range 1000 }}{{ range 1000 }}{{ end }}{{ end }}": "<error expanding template: more than 100000 iterations>",
}


def up(_):
    return [Sample({"n": name}, value) for name, value in (("c", 1.0), ("a", 0.0), ("b", 2.0))]


def rule(fields):
    return read_rules(f"groups: [{{name: g, rules: [{{alert: A, expr: up, {fields}}}]}}]")[0].rules[0]


def test_templates_expand_to_the_expected_text():
    assert {text: Template(text).expand(LABELS, 1234567.5, 60.0, up) for text in EXPANSIONS} == EXPANSIONS


@pytest.mark.parametrize(
    "text",
    [
        "{{ $x }}",
        "{{ nothing 1 }}",
        "{{ if 1 }}",
        "{{ end }}",
        "{{ $value",
        "{{ }}",
        "{{ (1 }}",
        "{{ break }}",
        "{{ 1 | 2 }}",
    ],
)
def test_invalid_templates_are_refused_at_load(text):
    with pytest.raises(BadData, match=r"group g, rule 1 \(A\): annotation say: "):
        rule(f"annotations: {{say: '{text}'}}")


def test_a_rule_file_with_every_field_is_parsed():
    first, empty = read_rules("""
groups:
- name: a
  interval: 30s
  query_offset: 1m
  limit: 10
  labels: &team {team: ops, level: 1}
  rules:
  - &one {alert: A, expr: up == 0, for: 5m, keep_firing_for: 1h, labels: }
  - <<: *one
    alert: B
    labels: {<<: *team, level: 2}
- name: b
  rules:
""")
    assert (first[:4], empty[1:]) == (("a", 30_000, 60_000, 10), (60_000, 0, 0, []))
    assert [each[:6] for each in first.rules] == [
        (name, True, "up == 0", 300_000, 3_600_000, {"team": "ops", "level": level}) for name, level in ("A1", "B2")
    ]


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ("record: r, alert: A, expr: up", "exactly one"),
        ("record: r", "expr is missing"),
        ("record: r, expr: up, for: 1m", "must not have"),
        ("record: 'r{a}', expr: up", "braces"),
        ("record: r, expr: up, labels: {__name__: x}", "label name"),
        ("alert: A, expr: up, for: 5", "not a duration"),
        ("alert: A, expr: up, expr: down", "twice"),
        ("alert: A, expr: up, severity: page", "unknown field"),
        ("alert: A, expr: 'up[5m]'", "instant vector"),
        ("alert: A, expr: 'mad_over_time(up[5m])'", "experimental"),
    ],
)
def test_invalid_rules_are_refused(fields, said):
    with pytest.raises(BadData, match=said):
        read_rules(f"groups: [{{name: g, rules: [{{{fields}}}]}}]")


def test_what_release_0_2_0_has_stored_still_loads():
    text = "groups: [{name: g, interval: 5, rules: [{alert: A, expr: up, annotations: {say: '{{ odd }}'}}]}]"
    alerts = RuleAlerts(read_rules(text, strict=False)[0].rules[0])
    alerts.advance({b"": 1.0}, 0, 0, up)
    assert [each.annotations for each in alerts.due(0, 5000)] == [{"say": "{{ odd }}"}]


def test_an_alert_is_pending_fires_is_repeated_lingers_and_resolves():
    alerts = RuleAlerts(
        rule("for: 1m, keep_firing_for: 1m, labels: {at: '{{ $labels.n }}'}, annotations: {v: '{{ $value }}'}")
    )
    told = {}
    for second in range(0, 300, 30):
        found = {make_key({"__name__": "up", "n": "x"}): float(second)} if second <= 120 else {}
        for each in alerts.advance(found, second * 1000, 0, up) + alerts.due(second * 1000, 30_000):
            assert (read_key(each.key), each.starts_ms) == ({"alertname": "A", "at": "x", "n": "x"}, 60_000)
            told[second] = each.annotations["v"], each.ends_ms > second * 1000
    assert told == {60: ("60", True), 120: ("120", True), 180: ("120", True), 210: ("120", False)}


def test_a_failed_evaluation_keeps_the_alerts():
    alerts, series = RuleAlerts(rule("labels: {m: same}")), [make_key({"m": each}) for each in "ab"]
    alerts.advance({series[0]: 1.0}, 0, 1, up)
    for limit, said in ((1, "limit of 1 with 2 alerts"), (0, "same labels")):
        with pytest.raises(MetricsError, match=said):
            alerts.advance(dict.fromkeys(series, 1.0), 1000, limit, up)
    assert [each.firing for each in alerts.active.values()] == [True]


def test_a_restored_cluster_delivers_no_alert_until_it_is_resumed(monkeypatch):
    answers, delivered = [False, True, True], []
    monkeypatch.setattr("plasmacloud.control.silence._POLL_S", 0)
    monkeypatch.setattr("plasmacloud.control.silence.is_silent", mock.AsyncMock(side_effect=lambda _: answers.pop()))
    queue = mock.Mock(run=mock.AsyncMock(side_effect=lambda: delivered.append(len(answers))))
    asyncio.run(RuleRunner(None, None, None, "", [])._deliver(queue))
    assert delivered == [0]


def test_samples_from_other_senders_do_not_silence_the_platforms_alerts():
    async def main():
        store = await MemoryStore().create("default", "plasma.health")
        for tenant, value in (("default", 1), ("plasma.health", 0)):
            await store.write(tenant, [(make_key({"__name__": "safe"}), 1000, value)])
        rules = "groups: [{name: plasma, rules: [{alert: Unsafe, expr: max(safe) == 0}]}]"
        runner = RuleRunner(store, store.router, store.writer, rules, [])
        task = GroupTask(await runner._services("default"), runner._own[0], set())
        await task._evaluate(task.rules[0], 2000)
        assert (await store.query("default", "count(ALERTS)", 2000))[0] == {b"": 1}

    asyncio.run(main())


def test_rules_are_filtered_by_label_and_file_and_listed_in_pages():
    def ask(**filters):
        rules = {name: [{"type": "alerting", "labels": {"team": name}}] for name in "abc"}
        groups = [{"name": name, "file": "rules", "rules": each} for name, each in rules.items()]
        page = msgspec.json.decode(reports.answer(reports.RuleQuery("t", **filters), groups))
        return "".join(group["name"] for group in page["groups"]), page.get("groupNextToken")

    assert ask(selectors=[[LabelMatcher("team", "!=", "b")]], files=["rules"]) == ("ac", None)
    assert ask(files=["other"]) == ("", None)
    assert [ask(most_groups=2), ask(most_groups=2, first_group="c")] == [("ab", "c"), ("c", None)]
