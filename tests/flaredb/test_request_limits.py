"""Short requests that ask for gigabytes are refused by a server that has only a little memory to spare."""

import json

import pytest
from flare_cluster import FlareCluster, http

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.protobuf import nested
from plasmacloud.flaredb.rules.rule_file import read_rules
from plasmacloud.flaredb.rules.templates import Template
from support.memory_cap import memory_cap

LONG = f'label_replace(vector(1), "a", "{"x" * 16_000}", "", "")'
GREEDY = {
    "label_join": (f'label_join(vector(1), "a", "{"x" * 100_000}"' + ',"b"' * 10_000 + ")", 422, "too long"),
    "label_replace": (f'label_replace({LONG}, "b", "{"$1" * 100_000}", "a", "(.*)")', 422, "too long"),
    "count_values": (f'count_values("{"x" * 250_000}", vector(time()))[4000s:1s]', 422, "too long"),
    "group_left": (f"many * on () group_left (a) {LONG}", 422, "long labels"),
    "regex": ("up{" + ",".join(f"a=~`{n}\\pL{{100}}`" for n in range(999)) + "}", 400, "expressions are too large"),
}


@pytest.fixture(scope="module")
def flare(tmp_path_factory):
    with FlareCluster(tmp_path_factory.mktemp("flare"), "--copies", "1", long_leases=True) as cluster:
        cluster.start("n1")
        assert cluster.write([({"__name__": "many", "n": str(n)}, 0, 1) for n in range(20_000)])[0] == 204
        assert cluster.get("query", query="count(many)", time=1)["result"]
        yield cluster


@pytest.mark.parametrize("name", GREEDY)
def test_a_query_is_refused_before_it_has_spent_its_memory(flare, name):
    query, status, problem = GREEDY[name]
    with memory_cap(200 << 20, flare.servers["n1"].pid):
        assert problem in flare.get("query", query=query, time=1, status=status)


@pytest.mark.parametrize(
    ("query", "problem"),
    [("SELECT repeat('x', 2000) FROM range(99999)", "64 mib"), ("SELECT repeat('x', 3000000000)", "memory")],
)
def test_sql_is_limited_in_bytes(flare, query, problem):
    assert problem in flare.get("sql", query=query, match="none", status=400).lower()


def test_a_line_with_a_million_fields_is_refused_before_they_are_parsed(flare):
    with memory_cap(200 << 20, flare.servers["n1"].pid):
        status, body, _ = http(f"{flare.url()}/write", b"m a=1" + b",ab=12" * 1_000_000, {})
    assert (status, b"tags and fields" in body) == (400, True)


def otlp_histograms(points):
    return nested(1, nested(2, nested(2, nested(1, b"h") + nested(10, b"\x10\x02" + points))))


def test_an_otlp_body_is_refused_before_it_expands(flare):
    def post(body, kind="x-protobuf"):
        return http(f"{flare.url()}/v1/metrics", body, {"Content-Type": f"application/{kind}"})[:2]

    buckets = nested(1, nested(8, nested(2, b"\x01" * 8_000_000)))  # This alone is just within the limit.
    attribute = nested(1, nested(1, b"a") + nested(2, nested(1, b"x" * 4000)))
    assert post(otlp_histograms(nested(1, attribute) * 100))[0] == 200
    with memory_cap(200 << 20, flare.servers["n1"].pid):
        answers = [
            post(otlp_histograms(buckets + nested(1, b"") * 4_000_000)),
            post(otlp_histograms(buckets * 2)),
            post(b'{"resourceMetrics":[{}' + b",{}" * 4_000_000 + b"]}", "json"),
        ]
    assert [(status, b"too many items" in body) for status, body in answers] == [(400, True)] * 3


def test_a_long_url_is_parsed_only_for_an_admitted_caller_and_within_a_limit(flare):
    url = f"{flare.url()}/api/v1/query?" + "a=%41&" * 170_000
    assert http(url, None, {"Origin": "https://other.example"})[0] == 403
    status, body, _ = http(url, None, {})
    assert (status, "10000 parameters" in json.loads(body)["error"]) == (400, True)


def test_a_large_response_arrives_whole_with_its_statistics(flare):
    answer = flare.get("query", query="many", time=1, stats="all", lookback_delta=0)
    assert len(answer["result"]) == answer["stats"]["samples"]["totalQueryableSamples"] == 20_000


@pytest.mark.parametrize("doubled", ["print $a $a", "args $a $a", 'reReplaceAll "x" $a $a'])
def test_a_template_cannot_double_a_variable_for_ever(doubled):
    template = Template(f'{{{{$a := "{"x" * 1000}"}}}}' + f"{{{{$a = {doubled}}}}}" * 40 + "{{$a}}")
    with memory_cap(200 << 20):
        assert "too long" in template.expand({}, 0.0, 0.0, list)


def test_a_rule_file_cannot_expand_without_limit():
    text = "a0: &a0 {x: y}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(22))
    with pytest.raises(BadData, match="aliases"):
        read_rules(text)
