"""The files for Prometheus and Grafana ask for metrics that exist, and for states that there are."""

import re
from pathlib import Path

import plasmacloud
from plasmacloud.base.address import Address
from plasmacloud.cluster.monitoring import ALERTS, PANELS, dashboard, rules, scraping
from plasmacloud.vmc.service.host_status import HOST_STATES
from plasmacloud.vmc.service.vm_state import VM_STATES

METRIC = re.compile(r"\b((?:plasma|etcd)_[a-z0-9_]+)")
PARTS = ("_total", "_bucket", "_sum", "_count")


def queries() -> list[str]:
    """Return all PromQL queries used by the alerts and panels."""
    return [*(alert.when for alert in ALERTS), *(panel.query for panel in PANELS)]


def test_monitoring_uses_only_exported_metrics() -> None:
    root = Path(plasmacloud.__file__).parent
    sources = "\n".join(path.read_text() for path in root.rglob("*.py") if path.name != "monitoring.py")
    for name in {name for query in queries() for name in METRIC.findall(query)}:
        plain = next((name.removesuffix(part) for part in PARTS if name.endswith(part)), name)
        own = re.sub("^plasma_(vmc|flaredb|s3)_", "", plain).removeprefix("host_")
        assert f'"{plain}"' in sources or f'"{own}"' in sources, f"nobody counts {name}"


def test_monitoring_uses_only_existing_states() -> None:
    for alert in ALERTS:
        for kind, states in re.findall(r'plasma_vmc_(\w+)\{state=~?"([\w|]+)"', alert.when):
            assert set(states.split("|")) <= set(HOST_STATES if kind == "hosts" else VM_STATES), alert.name


def test_every_machine_is_scraped() -> None:
    made = scraping({"n2": Address("10.0.0.2", 7350), "n1": Address("10.0.0.1", 7350)}, secure=True)
    (job,) = made["scrape_configs"]
    assert [each["targets"] for each in job["static_configs"]] == [["10.0.0.1:7350"], ["10.0.0.2:7350"]]
    assert job["scheme"] == "https"
    assert made["rule_files"] == ["plasma-alerts.yml"]
    assert len(rules()["groups"][0]["rules"]) == len(ALERTS)
    assert {panel["type"] for panel in dashboard()["panels"]} == {"stat", "timeseries"}
