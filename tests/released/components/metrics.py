"""FlareDB: sealed files, a log that was never shut down, deletions, and tenants with rules, rollups and retention."""

import json
import time
from urllib.parse import urlencode

from user_machine import OPEN_S, Wrong, wait_for

from .common import CENTURY_DAYS, address, call, pick, same, sha

BEGIN_S, HOUR_S = 1_704_067_200, 3600  # 2024; no tenant forgets it within a lifetime
END_S = BEGIN_S + 6 * HOUR_S
RULES = """groups:
  - name: shop
    interval: 1s
    rules:
      - record: shop:answer
        expr: vector(42)
        labels: {team: shop}
      - alert: TooWarm
        expr: air_celsius > 30
        for: 5m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.room }} has {{ $value }}"}
"""


def start(cloud, folder, *flags):
    at = address()
    places = ["--data-dir", folder, "--listen", at, "--listen-peer", address()]
    store = cloud.service(
        "flaredb", "flaredb", "serve", "--name", "n1", *places, "--copies", 1, "--no-monitoring", *flags
    )
    wait_for("FlareDB answers", lambda: query(f"http://{at}", "default", "up") is not None, store, seconds=3 * OPEN_S)
    return store, f"http://{at}"


def get(url, tenant, path, **asked):
    return call("GET", f"{url}/api/v1/{path}?{urlencode(asked)}", headers={"x-scope-orgid": tenant})["data"]


def query(url, tenant, expression, **more):
    return sorted(
        get(url, tenant, "query", query=expression, **more)["result"], key=lambda each: sorted(each["metric"].items())
    )


def samples(url, tenant):
    """All from the hours that were written: for each series how many, the first, the last, and a digest."""
    found = query(url, tenant, '{__name__=~".+"}[1d]', time=END_S + HOUR_S)
    told = [(each["metric"], [[float(at), repr(float(value))] for at, value in each["values"]]) for each in found]
    return [
        [json.dumps(m, sort_keys=True, ensure_ascii=False), len(v), *v[0], *v[-1], sha(json.dumps(v).encode())]
        for m, v in told
    ]


def write(url, tenant, first, last):
    rows = []
    for step in range(first, last):
        at = (BEGIN_S + 60 * step) * 10**9 + step % 7 * 10**6
        for number, room in enumerate(("lab", "küche", "hall", "attic")):
            rows.append(f"air,room={room} celsius={20 + number + step % 17 / 10},drift={(-1.7) ** (step % 90):g} {at}")
        rows.append(f"http,code=200 requests_total={step * step}i {at}")
    body = "\n".join(rows).encode()
    wait_for(
        "a write",
        lambda: call("POST", f"{url}/write", body, {"x-scope-orgid": tenant, "content-type": "text/plain"}) or True,
    )


def look(cloud, url):
    fields = ("name", "retention_ms", "max_series", "region_count", "rollups")
    statement = "SELECT name, count(*) AS n, min(value) AS low, max(value) AS high FROM samples GROUP BY 1 ORDER BY 1"
    groups = get(url, "shop", "rules")["groups"]
    return {
        "tenants": [pick(each, *fields) for each in cloud.json("flaredb", "tenant", "list")],
        "samples": {tenant: samples(url, tenant) for tenant in ("default", "shop", "hourly")},
        "rules": [
            [g["name"], g["interval"], [pick(r, "name", "query", "labels", "type") for r in g["rules"]]] for g in groups
        ],
        "sql": cloud.json("flaredb", "sql", statement),
    }


def make(cloud):
    member = cloud.store()
    store, url = start(cloud, cloud.data / "metrics", "--seal-every", "1s")
    for name in ("shop", "hourly"):
        cloud.run("flaredb", "tenant", "create", name)
    write(url, "shop", 0, 240)
    write(url, "default", 0, 200)
    cloud.run("flaredb", "tenant", "set", "default", "--regions", 2)
    limits = ["--retention", f"{CENTURY_DAYS}d", "--max-series", 5000, "--rollup", "1h:hourly"]
    cloud.run("flaredb", "tenant", "set", "shop", *limits)
    cloud.run("flaredb", "tenant", "rules", "shop", cloud.file("rules.yml", RULES))
    wait_for("rollups are made", lambda: len(samples(url, "hourly")) == 72, seconds=3 * OPEN_S)
    wait_for("all is sealed", lambda: len({file.parent for file in cloud.data.glob("metrics/regions/*/*.*")}) >= 3)
    cloud.stop(store)
    store, url = start(cloud, cloud.data / "metrics")
    write(url, "default", 200, 300)
    cloud.run(
        "flaredb",
        "delete",
        "--match",
        '{room="attic"}',
        "--start",
        "2024-01-01T01:00Z",
        "--end",
        "2024-01-01T04:00Z",
        "--yes",
    )
    wait_for("rules are evaluated", lambda: get(url, "shop", "rules")["groups"])
    seen = look(cloud, url)
    same([120, 120, *[300] * 7], sorted(each[1] for each in seen["samples"]["default"]))
    cloud.kill(store)
    cloud.stop(member)
    return {"seen": seen}


def check(cloud, expected):
    member = cloud.store()
    # The killed server's lease is in the archive. Until it expires, the same name at another address is refused.
    wait_for("the old lease expires", lambda: not cloud.json("kv", "lease", "list")["leases"], member, seconds=60)
    began_s = time.time()
    _, url = start(cloud, cloud.data / "metrics")

    def recorded():
        found = query(url, "shop", "timestamp(shop:answer)")
        return found and float(found[0]["value"][1]) > began_s

    wait_for("the rule records again", recorded)
    same(expected["seen"], look(cloud, url))
    write(url, "default", 300, 301)
    if [each[1] for each in samples(url, "default")] != [
        each[1] + 1 for each in expected["seen"]["samples"]["default"]
    ]:
        raise Wrong("new samples do not join the old series")
    series = [each for tenant in expected["seen"]["samples"].values() for each in tenant]
    return f"{sum(each[1] for each in series)} samples in {len(series)} series of 3 tenants; rules record again"
