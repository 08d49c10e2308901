"""PromQL, by results that were worked out by hand; compiled, and as plain Python."""

import pytest
from promql_script import run_script

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.promql import windows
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
    'absent(sold{shop="c"})': '{shop="c"} 1',
    "days_in_month(vector(951000000)) + day_of_week()": "{} 33",
}


@pytest.mark.parametrize("compiled", [True, False])
def test_results(compiled, monkeypatch):
    monkeypatch.setattr(parallel, "PART_SAMPLES", 2)
    for module in () if compiled else (windows, kernels):
        for name, value in vars(module).items():
            monkeypatch.setattr(module, name, getattr(value, "py_func", value))
    script = LOAD + "".join(f"eval instant at 1m {query};{result};" for query, result in CASES.items())
    script += f"eval range from 0 to 80s step 20s bottomk(1, sold); sold{A} 0 _ 40 60 80; sold{B} _ 5"
    outcomes = dict(run_script(script.replace(";", "\n")))
    assert outcomes == dict.fromkeys(outcomes, "right")
    assert len(outcomes) == len(CASES) + 1


def test_escaped_bytes_are_not_taken_for_characters():
    for text in (r'"\xc3\xa9"', r"'\303\251'"):
        with pytest.raises(BadData, match="escapes of bytes"):
            parse(text)
    assert [parse(text).val for text in (r'"\x41\u00e9"', r'"\\xff"', r"`\xff`")] == ["Aé", r"\xff", r"\xff"]
