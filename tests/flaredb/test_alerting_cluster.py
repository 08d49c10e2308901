"""Alerts on three stores and a real Alertmanager: a storm, a failing rule, a dead receiver and a new leader."""

import json
import shutil
import time

import pytest
from flare_cluster import FlareCluster

from plasmacloud.base.process import ManagedProcess, free_ports
from served_cluster import http
from support.wait import wait_until

ALERTMANAGER = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not ALERTMANAGER, reason="needs Alertmanager (Debian: prometheus-alertmanager)"),
]
PODS = 3600


def test_alerts_hold_through_a_storm_and_a_failover(tmp_path):
    (tmp_path / "am.yml").write_text("route: {receiver: none}\nreceivers: [{name: none}]\n")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = f"--config.file={tmp_path}/am.yml", f"--storage.path={tmp_path}/am", f"--web.listen-address={address}"
    manager = ManagedProcess("am", [ALERTMANAGER, *flags, "--cluster.listen-address="], log_path=tmp_path / "am.log")
    url = f"http://{address}/api/v2/alerts"

    def received(name):
        status, body, _ = http(f"{url}?filter=alertname%3D{name}")
        return json.loads(body) if status == 200 else []

    def load(tenant, *rules):
        (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "g", "interval": "2s", "rules": rules}]}))
        cluster.run("flaredb", "tenant", "rules", tenant, tmp_path / "rules")

    def ready(value, pods, name):
        now = time.time_ns() // 1_000_000
        samples = [({"__name__": "ready", "pod": str(n)}, now, value) for n in pods]
        wait_until(lambda: cluster.write(samples, name)[0] == 204, "a write")

    def problems():
        return " ".join(cluster.status()["problems"])

    def slow_alerts(name):
        status, body, _ = http(f"{cluster.url(name)}/api/v1/alerts", headers={"X-Scope-OrgID": "quiet"})
        alerts = json.loads(body)["data"]["alerts"] if status == 200 else []
        return [each["activeAt"] for each in alerts if each["state"] == "pending"]

    with FlareCluster(tmp_path, "--no-monitoring", "--alert-url", url, long_leases=True) as cluster:
        try:
            cluster.start("n1", "n2", "n3")
            cluster.run("flaredb", "tenant", "create", "quiet")
            ready(0, range(PODS), "n1")
            about = {"summary": "{{ $labels.pod }} is {{ $value | humanizePercentage }} ready"}
            broken = {"record": "broken", "expr": "ready + on () ready"}
            load(
                "default",
                broken,
                {"alert": "Down", "expr": "last_over_time(ready[1h]) == 0", "for": "2s", "annotations": about},
            )
            load(
                "quiet", {"alert": "Watchdog", "expr": "vector(1)"}, {"alert": "Slow", "expr": "vector(1)", "for": "1h"}
            )
            wait_until(
                lambda: all(text in problems() for text in ("cannot be delivered", "rule broken", "many-to-many")),
                "status shows both problems",
            )
            assert "many-to-many" in cluster.run("flaredb", "status", code=1).output
            leader = next(each["name"] for each in cluster.status()["stores"] if each["places"])
            other = next(name for name in cluster.servers if name != leader)
            failing = b'plasma_flaredb_rules_failing{tenant="default"} 1.0'
            wait_until(lambda: failing in http(f"{cluster.url(leader)}/metrics")[1], "only the broken rule fails")
            wait_until(
                lambda: [each["health"] for each in cluster.get("rules", other)["groups"][0]["rules"]] == ["err", "ok"],
                "the rule after the broken one has been evaluated too",
            )

            manager.start()
            wait_until(lambda: len(received("Down")) == PODS and received("Watchdog"), "all alerts arrive")
            assert {"summary": "7 is 0% ready"} in [each["annotations"] for each in received("Down")]
            since = wait_until(lambda: slow_alerts(other), "an alert is pending")
            cluster.servers[leader].kill()
            ready(1, range(1, PODS), other)
            wait_until(lambda: len(received("Down")) == 1, "the new leader resolves them")
            assert wait_until(lambda: slow_alerts(other), "the timer has survived") == since
            wait_until(lambda: len(cluster.get("query", other, query="ALERTS")["result"]) == 1, "their series end")
            load("default")
            wait_until(lambda: not received("Down") and not problems(), "removed rules resolve their alerts")
        finally:
            manager.kill()
