"""The write and query APIs of one real FlareDB server."""

import gzip
import json
import math
import queue
import re
import secrets
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import cramjam
import duckdb
import pytest
from flare_cluster import PROTO, FlareCluster

from plasmacloud.control.silence import SILENT
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

ALERTS = queue.Queue()


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        for alert in json.loads(self.rfile.read(int(self.headers["Content-Length"]))):
            if alert["labels"]["alertname"] == "Hot":
                ALERTS.put(alert)
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture(scope="module")
def flare(tmp_path_factory):
    with HTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        flags = "--copies", "1", "--alert-url", f"http://127.0.0.1:{receiver.server_port}/"
        with FlareCluster(tmp_path_factory.mktemp("flare"), *flags, long_leases=True) as cluster:
            cluster.start("n1")
            yield cluster
        receiver.shutdown()


def new_tenant(flare, *flags):
    flare.run("flaredb", "tenant", "create", name := f"t{secrets.token_hex(4)}", *flags)
    wait_until(lambda: flare.write([], tenant=name)[0] == 204, "it has a region")
    return name


def post(flare, path, body, **headers):
    return http(flare.url() + path, body, {name.replace("_", "-"): value for name, value in headers.items()})


@pytest.mark.parametrize("second", [False, True])
def test_remote_writes_are_readable_through_the_query_api(flare, second):
    name = f"m{second:d}"
    samples = [
        ({"n": 'é"', "__name__": name, "empty": ""}, at, value)
        for at, value in ((30_000, math.inf), (0, 1), (15_500, -0.1))
    ]
    for _ in range(2):
        status, _, headers = flare.write(samples, second=second)
        assert (status, headers["X-Prometheus-Remote-Write-Samples-Written"]) == (204, "3")
    labels = {"__name__": name, "n": 'é"'}
    found = flare.get("query_range", query=name, start="1970-01-01T00:00:00Z", end=31, step="15s500ms")["result"]
    assert found == [{"metric": labels, "values": [[0, "1"], [15.5, "-0.1"], [31, "+Inf"]]}]
    assert flare.get("query", query=f"count_over_time({name}[1m])", time=31)["result"][0]["value"] == [31, "3"]
    assert flare.get("series", match=name) == [labels]
    assert (
        flare.get("series", match=name, start=40)
        == flare.get("query_range", query="none", start=0, end=1, step=1)["result"]
        == []
    )
    assert (flare.get("labels", match=name), flare.get("label/n/values", match=name)) == ([*labels], ['é"'])
    asked = PROTO["Read"](queries=[{"end": 20_000, "matchers": [{"op": 2, "name": "__name__", "value": name}]}])
    body = post(
        flare,
        "/api/v1/read",
        bytes(cramjam.snappy.compress_raw(asked.SerializeToString())),
        Content_Type="application/x-protobuf",
    )[1]
    read = PROTO["Results"].FromString(bytes(cramjam.snappy.decompress_raw(body))).results[0].series[0]
    assert [(each.time, each.value) for each in read.samples] == [(0, 1), (15_500, -0.1)]


@pytest.mark.parametrize(
    ("name", "in_path"),
    [
        ("http.status_code", "U__http_2e_status__code"),
        ("http.status_code", "http.status_code"),
        ("app.kubernetes.io/📈", "U__app_2e_kubernetes_2e_io_2f__1f4c8_"),
        ("U__no_escape", "U__no_escape"),
        ("U___110000_", "U___110000_"),
    ],
)
def test_grafana_gets_the_values_of_labels_with_any_name(flare, name, in_path):
    flare.write([({"__name__": "odd", name: "200"}, 1, 1)])
    assert flare.get(f"label/{in_path}/values") == ["200"]


def test_a_query_is_formatted_or_left_as_it_is(flare):
    assert flare.get("format_query", query="sum( a )  +1") == "sum(a) + 1"
    assert flare.get("format_query", query='sum by ("a.b") (c)') == 'sum by ("a.b") (c)'


def test_invalid_samples_are_reported_and_valid_ones_are_written(flare):
    tenant = new_tenant(flare)
    flare.run("flaredb", "tenant", "set", tenant, "--max-series", "2")
    flare.get("labels", tenant=tenant)
    good = {"__name__": "good"}
    for bad, said, count in (
        ([(good, 4_102_444_800_000, 1)], b"in the future", "1"),
        ([({"a": "b"}, 1, 1)], b"has no metric name", "1"),
        ([(good | {f"l{n}": "x" for n in range(99)}, 1, 1)], b"more than 64 labels", "1"),
        ([({"__name__": "flood", "n": str(n)}, 1, 1) for n in range(9)], b"8 new series of flood", "2"),
    ):
        status, body, headers = flare.write([(good, 1, 1), *bad], tenant=tenant)
        assert (status, said in body, headers["X-Prometheus-Remote-Write-Samples-Written"]) == (400, True, count)
    flare.run("flaredb", "delete", "--match", "flood", "--tenant", tenant, "--yes")
    assert flare.write([({"__name__": "flood", "n": "0"}, 2, 2)], tenant=tenant)[0] == 204
    assert (flare.samples("flood", tenant=tenant), flare.samples("flood")) == ({("0", 2): 2}, {})
    assert flare.write([], tenant="nobody")[0] == 404
    assert post(flare, "/api/v1/write", b"\xff\xff\xff\xff\x0f", Content_Type="application/x-protobuf")[0] == 400
    assert (
        post(flare, "/write", b"a b=1", Origin="http://page.test")[0]
        == post(flare, "/write", b"a b=1", Host="page.test")[0]
        == 403
    )
    for query in (
        "(" * 9000 + "1" + ")" * 9000,
        "1" + "+1" * 9000,
        "-" * 9000 + "a",
        "a @ 1e18",
        "a[9999999999999999y]",
        "mad_over_time(a[1m])",
    ):
        assert flare.get("query", query=query, status=400)
    assert "more than" in flare.get("query", query="vector(1)[10y:1ms]", status=422)


def test_line_protocol_and_otlp_are_ingested(flare):
    lines = '# of a room\r\nair,n=a\\ b\\,c t=21.5,note="x, y\nz",open=T,count=3i 60\r\n\r\n'
    status, body = post(flare, "/api/v2/write?precision=s", gzip.compress(lines.encode()), Content_Encoding="gzip")[:2]
    assert (status, b"partial write: 1 text fields were dropped" in body) == (400, True)
    assert flare.samples('{n="a b,c"}', "__name__") == {
        ("air_t", 60_000): 21.5,
        ("air_open", 60_000): 1,
        ("air_count", 60_000): 3,
    }
    assert b"line 2" in post(flare, "/write", b"half v=1\nhalf,n=2 v=2,w=x\nhalf,n=\xff v=1\nhalf,n=4 v=4")[1]
    assert sorted(flare.samples("half_v").values()) == [1, 4]
    point = {"timeUnixNano": "5000000", "count": "3", "sum": 4, "explicitBounds": [0.5], "bucketCounts": ["1", "2"]}
    metrics = [
        {"name": "http.wait", "unit": "s", "histogram": {"aggregationTemporality": kind, "dataPoints": [point]}}
        for kind in (1, 2)
    ]
    resource = {"attributes": [{"key": "service.name", "value": {"stringValue": "shop"}}]}
    body = json.dumps({"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": metrics}]}]}).encode()
    assert (
        json.loads(post(flare, "/v1/metrics", body, Content_Type="application/json")[1])["partialSuccess"][
            "rejectedDataPoints"
        ]
        == "1"
    )
    assert flare.samples('http_wait_seconds_bucket{job="shop"}', "le") == {("0.5", 5): 1, ("+Inf", 5): 3}


def test_samples_are_imported_exported_and_queried_in_sql(flare, tmp_path):
    first, second, text, table = new_tenant(flare), new_tenant(flare), tmp_path / "dump", tmp_path / "all.parquet"
    text.write_text('t{n="é"} 1 10.5\r\n\r\nt{n="é"} 4 20\r\nt{n="b"} 7 20\r\n# EOF', "utf-16")
    assert "line 1" in flare.run("flaredb", "import", text, "--tenant", first, code=8).output
    flare.run("flaredb", "import", text, "--tenant", first, "--format", "openmetrics")
    flare.run("flaredb", "export", table, "--tenant", first)
    with duckdb.connect() as other:
        other.execute(f"COPY (FROM '{table}' WHERE value < 5) TO '{tmp_path}/some.parquet'")
    flare.run("flaredb", "import", tmp_path / "some.parquet", "--tenant", second)
    assert flare.samples("t", tenant=second) == {("é", 10_500): 1, ("é", 20_000): 4}
    rows = flare.ask(
        "sql", "SELECT labels->>'n', avg(value), max(time) FROM samples GROUP BY 1 ORDER BY 1", "--tenant", first
    )["rows"]
    assert rows == [["b", 7, "1970-01-01T00:00:20"], ["é", 2.5, "1970-01-01T00:00:20"]]
    for statement in (f"FROM '{table}'", f"COPY samples TO '{tmp_path}/out'", "SET enable_external_access = true"):
        assert flare.get("sql", query=statement, status=400)
    rows = map(str.split, flare.run("flaredb", "query", "t", "--at", "20", "--tenant", first).output.splitlines())
    assert [row[-1] for row in rows if row[0] == 't{n="b"}'] == ["7"]


def test_rollups_outlive_the_retention(flare):
    raw, rolled = new_tenant(flare), new_tenant(flare)
    flare.write([({"__name__": "r"}, at, value) for at, value in ((0, 5), (1, 1), (59_999, 3))], tenant=raw)
    flare.run("flaredb", "tenant", "set", raw, "--rollup", f"1m:{raw}", code=6)
    flare.run("flaredb", "tenant", "set", raw, "--rollup", f"1m:{rolled}", "--retention", "30d", "--yes")
    wanted = {
        (name, 60_000): value
        for name, value in {"min": 1, "max": 5, "sum": 9, "count": 3, "last": 3, "first": 5, "increase": 3}.items()
    }
    wait_until(lambda: not flare.samples("r", tenant=raw), "it has expired")
    assert flare.samples("r", "rollup", tenant=rolled) == wanted | {("age", 60_000): 1}
    assert flare.get("query", query="max_over_time(r[1m])", time=60, tenant=raw)["result"][0]["value"] == [60, "5"]
    assert flare.get("label/__name__/values", tenant=raw) == ["r"]
    flare.run("flaredb", "delete", "--match", "r", "--tenant", raw, "--yes")
    assert not flare.samples("r", tenant=rolled)
    flare.run("flaredb", "tenant", "delete", raw, "--yes")


def test_samples_that_come_after_their_rollup_get_into_it(flare):
    raw, rolled, hour = new_tenant(flare), new_tenant(flare), 3_600_000
    start = (time.time_ns() // 1_000_000 // hour - 48) * hour
    flare.write([({"__name__": "r"}, start + at, 5) for at in (10, 2 * hour)], tenant=raw)
    flare.run("flaredb", "tenant", "set", raw, "--rollup", f"1h:{rolled}", "--retention", "30d")

    def of(hours, *values):
        names = "min", "max", "sum", "count", "last", "first", "increase", "age"
        return {(name, start + hours * hour): value for name, value in zip(names, values, strict=True)}

    untouched = of(3, 5, 5, 5, 1, 5, 5, 0, hour)
    wait_until(
        lambda: flare.samples("r", "rollup", tenant=rolled) == of(1, 5, 5, 5, 1, 5, 5, 0, hour - 10) | untouched,
        "it is rolled up",
    )
    flare.write([({"__name__": "r"}, start + at, -2) for at in (20, -24 * hour)], tenant=raw)
    wanted = of(-23, -2, -2, -2, 1, -2, -2, 0, hour) | of(1, -2, 5, 3, 2, -2, 5, -2, hour - 20) | untouched
    wait_until(lambda: flare.samples("r", "rollup", tenant=rolled) == wanted, "it is rolled up again")
    flare.write([({"__name__": "r"}, start + 5 * hour, 7)], tenant=raw)  # so soon again it has to wait
    flare.run("flaredb", "tenant", "set", raw, "--retention", "1d", "--yes")
    wait_until(lambda: flare.samples("r", tenant=raw) == {(None, start + 5 * hour): 7}, "all has expired but that")
    flare.run("flaredb", "tenant", "delete", raw, "--yes")


def test_remote_write_2_stores_samples_but_refuses_exemplars(flare):
    tenant, request = new_tenant(flare), PROTO["Write2"](symbols=[b"", b"__name__", b"e"])
    request.series.add(labels=[1, 2], samples=[{"time": 1, "value": 2}], exemplars=[b""])
    status, body, headers = flare.send(request.SerializeToString(), tenant=tenant, second=True)
    assert (status, b"send_exemplars" in body) == (400, True)
    assert [headers[f"X-Prometheus-Remote-Write-{it}-Written"] for it in ("Samples", "Exemplars")] == ["1", "0"]
    assert flare.samples("e", tenant=tenant) == {(None, 1): 2}


def test_merged_samples_and_dropped_points_are_reported(flare, tmp_path):
    def counters():
        rows = dict(line.rsplit(" ", 1) for line in http(flare.url() + "/metrics")[1].decode().splitlines())
        names = "samples_merged_total", 'points_dropped_total{reason="text"}'
        return [float(rows[f"plasma_flaredb_{name}"]) for name in names]

    (merged, dropped), now = counters(), int(time.time()) * 10**9
    lines = "".join(f"burst v={n} {now + 1000 * n}\n" for n in range(1001)) + 'burst note="text"'
    status, body, _ = http(flare.url() + "/write", lines.encode())
    assert (status, b"1 text fields were dropped" in body, b"999 samples were replaced" in body) == (400, True, True)
    assert counters() == [merged + 999, dropped + 1]
    assert sorted(flare.samples("burst_v").values()) == [999, 1000]
    (tmp_path / "lines").write_text(lines)
    output = flare.run("flaredb", "import", tmp_path / "lines", code=9).output
    assert "999 samples were replaced" in output
    assert "1 text fields were dropped" in output
    status, _, headers = http(flare.url() + "/write", f"again v=1 {now}\nagain v=2 {now}".encode())
    assert (status, headers["X-FlareDB-Samples-Merged"]) == (204, "1"), "InfluxDB overwrites such a point too"


def test_the_points_of_different_databases_stay_apart(flare, tmp_path):
    at_ns = (now := int(time.time())) * 10**9
    paths = ("write?db=prod&rp=autogen", "write?db=prod&rp=year", "api/v2/write?bucket=test", "write?db=default")
    for value, path in enumerate(paths):
        assert post(flare, f"/{path}", f"sales,db=own v={value} {at_ns}".encode())[0] == 204
    assert b"is reserved" in post(flare, "/write?db=prod", b"sales,influx_db=test v=9")[1]
    contexts = "# CONTEXT-DATABASE:a\n# CONTEXT-RETENTION-POLICY:autogen\n", "# CONTEXT-RETENTION-POLICY:week\n"
    (tmp_path / "export").write_text("".join(f"{it}sales,db=own v=7 {at_ns}\n" for it in ("", *contexts)))
    flare.run("flaredb", "import", tmp_path / "export", "--database", "bucket")
    stored = {"prod": 0, "prod/year": 1, "test": 2, None: 3, "bucket": 7, "a": 7, "a/week": 7}
    assert flare.samples('sales_v{db="own"}', "influx_db") == {(it, now * 1000): stored[it] for it in stored}


def test_influxdb_clients_can_set_up(flare):
    assert http(flare.url() + "/ping")[2]["X-Influxdb-Version"]
    assert json.loads(http(flare.url() + "/health")[1])["status"] == "pass"
    assert json.loads(post(flare, "/query", b"q=CREATE+DATABASE+%22home%22")[1]) == {"results": [{"statement_id": 0}]}
    assert b"InfluxQL" in http(flare.url() + "/query?q=SELECT+1")[1]
    status, body, _ = flare.write([({"__name__": "seconds"}, int(time.time()), 1)])
    assert (status, b"must be in milliseconds" in body) == (400, True)


def test_an_influxdb_export_is_imported_around_its_bad_lines(flare, tmp_path):
    now = int(time.time())
    lines = [
        "# DDL",
        "CREATE DATABASE home WITH NAME autogen",
        "# DML",
        f"moved v=1 {now}000000000",
        f"moved v=2 {now}",
    ]
    (tmp_path / "export").write_text("\n".join(lines))
    said = flare.run("flaredb", "import", tmp_path / "export", code=9).output
    assert ("refused: line 5" in said, "try precision s" in said) == (True, True)
    assert flare.samples("moved_v") == {(None, now * 1000): 1}


def test_ended_series_do_not_count_and_corrections_stay(flare):
    tenant, now = new_tenant(flare, "--duplicates", "largest"), int(time.time() * 1000)
    flare.run("flaredb", "tenant", "set", tenant, "--max-series", "1")
    flare.get("labels", tenant=tenant)
    writes = [("old", now - 7_200_000, 1), ("new", now, 215), ("new", now, 21.5), ("third", now, 1)]
    statuses = [flare.write([({"__name__": "air", "n": n}, at, value)], tenant=tenant)[0] for n, at, value in writes]
    assert (statuses, flare.samples("air", tenant=tenant)["new", now]) == ([204, 204, 204, 400], 215)
    flare.run("flaredb", "tenant", "set", tenant, "--duplicates", "last")
    assert flare.samples("air", tenant=tenant)["new", now] == 215
    flare.write([({"__name__": "air", "n": "new"}, now, 21.5)], tenant=tenant)
    assert flare.samples("air", tenant=tenant)["new", now] == 21.5


def test_native_histograms_are_written_queried_exported_and_forwarded(flare, tmp_path):
    first, imported, forwarded = (new_tenant(flare) for _ in range(3))
    sent = [
        PROTO["Histogram"](
            count=count, sum=9, spans=[{"offset": 1, "length": 2}], deltas=[1, 2], time=at
        ).SerializeToString()
        for count, at in ((4, 1000), (5, 2000))
    ]
    old, new = PROTO["Write"](), PROTO["Write2"](symbols=[b"", b"__name__", b"wait", b"n", b"2"])
    old.series.add(labels=[{"name": b"__name__", "value": b"wait"}], histograms=sent)
    new.series.add(labels=[1, 2, 3, 4], histograms=sent[:1])
    status, body, _ = flare.send(old.SerializeToString(), tenant=first)
    assert (status, b"not the sum of its buckets" in body) == (400, True)
    status, _, headers = flare.send(new.SerializeToString(), tenant=first, second=True)
    assert (status, headers["X-Prometheus-Remote-Write-Histograms-Written"]) == (204, "1")
    point = {"timeUnixNano": "1000000000", "count": "4", "sum": 9, "positive": {"bucketCounts": ["1", "3"]}}
    point["attributes"] = [{"key": "n", "value": {"stringValue": "otlp"}}]
    metrics = [{"name": "wait", "exponentialHistogram": {"aggregationTemporality": 2, "dataPoints": [point]}}]
    body = json.dumps({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]}).encode()
    assert post(flare, "/v1/metrics", body, Content_Type="application/json", X_Scope_OrgID=first)[1] == b"{}"
    flare.run("flaredb", "export", tmp_path / "all", "--tenant", first)
    flare.run("flaredb", "import", tmp_path / "all", "--tenant", imported)
    flare.run("flaredb", "tenant", "replicate", first, f"{flare.url()}/api/v1/write", "--as", forwarded)
    wanted = {"count": "4", "sum": "9", "buckets": [[0, "1", "2", "1"], [0, "2", "4", "3"]]}

    def histograms(tenant):
        return [each["histograms"] for each in flare.get("query", query="wait[1m]", time=9, tenant=tenant)["result"]]

    assert histograms(first) == histograms(imported) == [[[1, wanted]]] * 3
    wait_until(lambda: histograms(forwarded) == histograms(first), "they are forwarded")
    assert "count 12, sum 27" in flare.run("flaredb", "query", "sum(wait)", "--at", "9", "--tenant", first).output
    flare.run("flaredb", "tenant", "delete", first, "--yes")


def test_a_restored_cluster_forwards_nothing_until_it_is_resumed(flare):
    source, target = new_tenant(flare), new_tenant(flare)
    flare.write([({"__name__": "heat"}, 1000, 40)], tenant=source)
    flare.run("kv", "put", SILENT, "")
    try:
        flare.run("flaredb", "tenant", "replicate", source, f"{flare.url()}/api/v1/write", "--as", target)
        wait_until(lambda: re.search("forwarding lag [1-9]", flare.run("flaredb", "status", code=None).output))
        assert not flare.get("query", query="heat", time=2, tenant=target)["result"]
    finally:
        flare.run("backup", "resume", "--yes")
    wait_until(lambda: flare.get("query", query="heat", time=2, tenant=target)["result"], "it is forwarded")
    flare.run("flaredb", "tenant", "delete", source, "--yes")


def test_rules_record_and_alert(flare, tmp_path):
    alert = {
        "alert": "Hot",
        "expr": "heat:twice > 50",
        "for": "1s",
        "annotations": {"say": "{{ $labels.n }} has {{ $value }}"},
    }
    group = {"name": "g", "interval": "1s", "rules": [{"record": "heat:twice", "expr": "heat * 2"}, alert]}
    (tmp_path / "rules").write_text(json.dumps({"groups": [group]}))
    flare.write([({"__name__": "heat", "n": "oven"}, int(time.time() * 1000), 40)])
    flare.run("flaredb", "tenant", "rules", "default", tmp_path / "rules")
    assert ALERTS.get(timeout=DEADLINE_S)["annotations"] == {"say": "oven has 80"}
    assert flare.get("query", query='ALERTS{alertname="Hot",alertstate="firing"}')["result"]

    def shown(kind):
        rules = next(each["rules"] for each in flare.get("rules", type=kind)["groups"] if each["name"] == "g")
        return [(rule["name"], rule["state"], rule["duration"]) for rule in rules]

    wait_until(lambda: shown("alert") == [("Hot", "firing", 1)], "Grafana sees it fire")
    assert [name for name, *_ in shown("record")] == ["heat:twice"]
    flare.write([({"__name__": "heat", "n": "oven"}, int(time.time() * 1000), 1)])
    wait_until(lambda: not flare.get("query", query='ALERTS{alertname="Hot"}')["result"], "it is over")
    wait_until(lambda: flare.get("query", query='up{job="plasma"} == 1')["result"], "the platform is scraped")


def test_the_metrics_of_another_platform_do_not_mix_with_our_own(flare):
    now_ms, site = int(time.time() * 1000), new_tenant(flare)
    healthy = {"__name__": "plasma_flaredb_safe", "job": "plasma", "instance": "far"}
    alert = {"__name__": "ALERTS", "alertname": "PlasmaHostLost", "instance": "far"}
    flare.write([(each, now_ms, 1) for each in (healthy, alert, alert | {"alertname": "PlasmaCutterHot"})], tenant=site)
    flare.run("flaredb", "tenant", "replicate", site, f"{flare.url()}/api/v1/write", "--as", "default")
    wait_until(lambda: flare.samples('{instance="far"}'), "the samples are forwarded")
    assert flare.samples('{instance="far"}', "alertname") == {("PlasmaCutterHot", now_ms): 1}
    flare.run("flaredb", "tenant", "delete", site, "--yes")

    assert flare.write([(healthy, now_ms, 1)], tenant="plasma.health")[0] == 400
    wait_until(lambda: flare.samples("plasma_flaredb_safe", tenant="plasma.health"), "the platform is scraped")


def test_a_shorter_retention_says_what_it_deletes_and_a_longer_one_admits_it_again(flare):
    tenant, now_ms = new_tenant(flare), int(time.time() * 1000)
    history = [({"__name__": "orders"}, now_ms - days * 86_400_000, days) for days in (20, 10, 0)]
    flare.write(history, tenant=tenant)
    retention = "flaredb", "tenant", "set", tenant, "--retention"
    assert "delete no samples" in flare.run(*retention, "30d", "--dry-run").output
    assert "delete 2 samples of 1 series" in flare.run(*retention, "3d", "--dry-run").output
    assert "deletes 2 samples" in flare.run(*retention, "3d", code=2).output
    for count in (2, 1):
        assert f"deletes {count} samples" in flare.run(*retention, "3d", "--yes").output
        wait_until(lambda: len(flare.samples("orders", tenant=tenant)) == 1, "the samples have expired")
        flare.run(*retention, "30d")
        wait_until(lambda: flare.write(history[:1], tenant=tenant)[0] == 204, "the old sample is admitted")
        assert sorted(flare.samples("orders", tenant=tenant).values()) == [0, 20]


def test_a_selector_with_a_thousand_pods_works_with_get(flare):
    pods = [f"checkout-service-7d9f8b6c5d-{n:012}" for n in range(1000)]
    flare.write([({"__name__": "ready", "pod": pods[-1]}, 1, 1)])
    status, body, _ = http(f"{flare.url()}/api/v1/label/pod/values?match[]=%7Bpod=~%22{'%7C'.join(pods)}%22%7D")
    assert (status, json.loads(body)["data"]) == (200, pods[-1:])


def test_a_line_with_an_oversized_tag_is_refused_before_its_fields_are_expanded(flare):
    line = f"wide,tag={'x' * 70_000} {','.join(f'f{n}=1' for n in range(6000))}\nnarrow f=1"
    status, body, _ = http(f"{flare.url()}/write", line.encode())
    assert (status, b"8192 bytes" in body, len(flare.samples("narrow_f"))) == (400, True, 1)


def test_requests_need_a_valid_token(flare, tmp_path):
    (tmp_path / "token").write_text(token := secrets.token_hex(16))
    flare.run("flaredb", "drain", "n1", code=6)
    flare.run("kv", "put", "/plasmacloud/flaredb/v1/drained/n2", "")
    flare.launch("n2", "--token-file", str(tmp_path / "token"), "--iam")
    wait_until(lambda: flare.is_ready("n2"), "it serves")
    url = f"{flare.url('n2')}/api/v1/query?query=up"
    assert [http(url, headers={"Authorization": each})[0] for each in ("", "Bearer wrong", f"Bearer {token}")] == [
        401,
        401,
        200,
    ]
    assert flare.servers["n2"].stop(DEADLINE_S) == 0
