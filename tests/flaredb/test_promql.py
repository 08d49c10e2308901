"""PromQL, by results that were worked out by hand; compiled, and as plain Python."""

import pytest
from promql_script import run_script

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.promql import windows
from plasmacloud.flaredb.promql.printer import format_query
from plasmacloud.flaredb.promql.syntax import parse
from plasmacloud.flaredb.storage import kernels, parallel

LOAD = """load 10s
  sold{shop="a",town="x"} 0+10x12
  sold{shop="b",town="x"} 100 120 5 25 45 65 85 stale
  staff{town="x",boss="kim"} 4x12
  odd NaN 3 1e100 1 -1e100
  wait_bucket{le="1"} 0+2x12
  wait_bucket{le="3"} 0+6x12
  wait_bucket{le="+Inf"} 0+8x12
"""
A, B = '{shop="a",town="x"}', '{shop="b",town="x"}'
CASES = {
    "sold": f"sold{A} 60; sold{B} 85",
    "sold offset -10s": f"sold{A} 70",
    "timestamp(staff @ 25)": '{town="x",boss="kim"} 20',
    "increase(sold[1m])": f"{A} 60; {B} 102",
    "rate(sold[30s]) + irate(sold[30s])": f"{A} 2; {B} 4",
    "resets(sold[1m]) * 10 + changes(sold[1m])": f"{A} 5; {B} 15",
    "predict_linear(sold[30s], 10)": f"{A} 70; {B} 105",
    "quantile_over_time(0.25, sold[30s])": f"{A} 45; {B} 55",
    "sum_over_time(odd[1m])": "{} 4",
    "max_over_time(odd[2m])": "{} 1e100",
    "avg_over_time(sum(sold)[40s:20s])": "{} 115",
    "stddev without (shop) (sold)": '{town="x"} 12.5',
    "topk(1, sold)": f"sold{B} 85",
    'count_values("v", sgn(sold))': '{v="1"} 2',
    'sold{shop="a"} / on (town) group_left (boss) staff': '{shop="a",town="x",boss="kim"} 15',
    "sold / on (town) staff": "expect fail",
    "sold unless sold > 70": f"sold{A} 60",
    "sum(nothing) or vector(-7 % 4)": "{} -3",
    "histogram_quantile(0.5, rate(wait_bucket[1m]))": "{} 2",
    "histogram_fraction(0, 2, wait_bucket)": "{} 0.5",
    'label_replace(-staff, "boss", "${1}!", "boss", "k(.*)")': '{town="x",boss="im!"} -4',
    'label_replace(sold, "shop", "", "", "")': "expect fail",
    'label_replace(-staff, "boss", "$$$x$2$9${y}.", "boss", "(?P<x>k)(z)?.*")': '{town="x",boss="$k."} -4',
    'sum by (__name__) (rate({town="x"}[30s]))': "{} 3",
    'label_join(sum by (__name__) (-{town="x"}), "n", "", "__name__")': '{n="sold"} -145; {n="staff"} -4',
    'absent(sold{shop="c"})': '{shop="c"} 1',
    "count_over_time(staff[(1m + 20s) / 2] offset (2 * 5s))": '{town="x",boss="kim"} 4',
    "staff offset 10 + 2 ^ 3 ^ 0 * -1": '{town="x",boss="kim"} 2',
    r"count(sold{shop=~`\Qa`}) + count(sold{shop=~`\pL{1}|x{,`}) + count(sold{shop=~`(?i)(?P<n>\102)`})": "{} 4",
    "days_in_month(vector(951000000)) + day_of_week()": "{} 33",
}


@pytest.mark.parametrize("compiled", [True, False])
def test_queries_return_the_expected_results(compiled, monkeypatch):
    monkeypatch.setattr(parallel, "PART_SAMPLES", 2)
    for module in () if compiled else (windows, kernels):
        for name, value in vars(module).items():
            monkeypatch.setattr(module, name, getattr(value, "py_func", value))
    script = LOAD + "".join(f"eval instant at 1m {query};{result};" for query, result in CASES.items())
    script += f"eval range from 0 to 80s step 20s bottomk(1, sold); sold{A} 0 _ 40 60 80; sold{B} _ 5"
    outcomes = dict(run_script(script.replace(";", "\n")))
    assert outcomes == dict.fromkeys(outcomes, "right")
    assert len(outcomes) == len(CASES) + 1


HISTOGRAMS = """load 10s
  wait{n="a"} {{count:4 sum:6 buckets:[2 2]}}+{{count:4 sum:6 buckets:[2 2]}}x12
  wait{n="b"} {{schema:1 count:9 sum:9 offset:1 buckets:[4 5]}}x2 {{schema:1 count:2 sum:3 offset:1 buckets:[1 1]}}x9
  custom {{schema:-53 count:10 sum:30 custom_values:[2 6] buckets:[5 5]}}x12
  mixed 1 2 3 {{count:1 sum:1 buckets:[1]}}x9
"""
OF_HISTOGRAMS = {
    'rate(wait{n="a"}[1m])': '{n="a"} {{count:0.4 sum:0.6 buckets:[0.2 0.2]}}',
    "sum(wait)": "{} {{count:30 sum:45 buckets:[14 16]}}",
    "resets(wait[1m])": '{n="a"} 0; {n="b"} 1',
    'histogram_count(increase(wait{n="b"}[1m]))': '{n="b"} 2.4',
    'histogram_quantile(0.75, wait{n="a"})': '{n="a"} 1.4142135',
    "histogram_quantile(0.75, custom) + histogram_fraction(0, 4, custom) + histogram_avg(custom)": "{} 7.75",
    "histogram_count(custom </ 4)": "{} 7.5",
    "-custom / -5": "{} {{schema:-53 count:2 sum:6 custom_values:[2 6] buckets:[1 1]}}",
    "histogram_count(sum_over_time(custom[30s:10s]))": "{} 30",
    "max_over_time(mixed[2m]) + count_over_time(mixed[2m])": "{} 10",
    "count(rate(mixed[2m]) or abs(wait) or wait + 1 or wait + on () group_left custom) or vector(0)": "{} 0",
}


def test_queries_over_native_histograms_return_the_expected_results():
    script = HISTOGRAMS + "".join(f"eval instant at 1m {query};{result};" for query, result in OF_HISTOGRAMS.items())
    assert [outcome for _, outcome in run_script(script.replace(";", "\n"))] == ["right"] * len(OF_HISTOGRAMS)


def test_strings_have_the_escapes_of_go():
    texts = r'"\xc3\xa9"', r"'\303\251'", r'"\u00e9"', "`é`"
    assert [parse(text).value for text in (*texts, r'"\\xff"', r"`\xff`")] == [*"éééé", r"\xff", r"\xff"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (r'"\xff"', "not valid UTF-8"),
        (r'"\q"', "unknown escape"),
        ('{a=""}', "non-empty matcher"),
        ('a{b=~"x)|(y"}', "invalid regular expression"),
        ('a{__name__="b"}', "set twice"),
        ("rate(a)", "expected type range vector"),
        ("round()", "at least 1"),
        ("1 > 2", "must use bool"),
        ("a and 1", "expected type instant vector"),
        ("a offset 1m[5m]", "before any offset"),
        ("a[1m-1m]", "greater than 0"),
        ("a[1m1h]", "not a duration"),
        ("sum(a) offset 1m", "must follow a selector"),
        ("limitk(1, a)", "experimental"),
        ("rate(a[1m] anchored)", "experimental"),
        ("a\n  + ", "2:5: parse error"),
    ],
)
def test_invalid_queries_are_explained(text, said):
    with pytest.raises(BadData, match=said):
        parse(text)


def test_formatting_keeps_the_meaning():
    long = " + ".join(f"(sum by (a, b) (rate(metric_{n}[5m] @ end() offset -1h)))" for n in range(3))
    for text in (*CASES, *OF_HISTOGRAMS, long, '{"a.b", "c d"="é\\n"}', '{__name__="bool"} @ 1.5', "a[(1h+step())/2:]"):
        assert parse(format_query(parse(text))) == parse(text)
    assert max(map(len, format_query(parse(long)).splitlines())) <= 100
