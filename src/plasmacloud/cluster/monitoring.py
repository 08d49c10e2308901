"""Files for Prometheus and Grafana: whom to scrape, when to call somebody, and a dashboard.

Everything is on the ``/metrics`` page of each machine, whose lines say which role they are from.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from plasmacloud.base.address import Address

JOB: Final = "plasma"


class Alert(NamedTuple):
    """``lasts``: for so long before anybody is called. ``urgent``: wake somebody."""

    name: str
    when: str
    lasts: str
    urgent: bool
    says: str
    do: str


class Panel(NamedTuple):
    """``legend``: of each line, in Grafana's words. ``stat``: one large figure in place of lines."""

    title: str
    query: str
    unit: str = "short"
    legend: str = "{{instance}}"
    stat: bool = False


ALERTS: Final = (
    Alert(
        "PlasmaMachineSilent",
        f'up{{job="{JOB}"}} == 0',
        "1m",
        True,
        "{{ $labels.instance }} does not answer",
        "plasma status",
    ),
    Alert(
        "PlasmaNoHostMayDie",
        "min(plasma_vmc_any_host_may_die) == 0",
        "5m",
        False,
        "the next host that dies takes VMs with it",
        "plasma status",
    ),
    Alert(
        "PlasmaHostLost",
        'max(plasma_vmc_hosts{state="lost"}) > 0',
        "1m",
        False,
        "{{ $value }} hosts have no lease",
        "plasma host list",
    ),
    Alert(
        "PlasmaVmsDown",
        'max(plasma_vmc_vms{state=~"waiting|failed"}) > 0',
        "1m",
        True,
        "{{ $value }} VMs should run, and do not",
        "plasma vm list",
    ),
    Alert(
        "PlasmaNetworksUnsafe",
        "max(plasma_network_safe) == 0",
        "5m",
        False,
        "the networks cannot spare a host",
        "plasma network status",
    ),
    Alert(
        "PlasmaObjectsLackCopies",
        "max(plasma_s3_safe) == 0",
        "15m",
        False,
        "objects cannot spare a machine",
        "plasma s3 status",
    ),
    Alert(
        "PlasmaObjectDiskFull",
        "plasma_s3_disk_free_bytes == 0",
        "5m",
        False,
        "a disk of {{ $labels.instance }} takes no more objects",
        "plasma s3 status",
    ),
    Alert(
        "PlasmaMetricsLackReplicas",
        "max(plasma_flaredb_safe) == 0",
        "15m",
        False,
        "metrics cannot spare a machine",
        "plasma flaredb status",
    ),
    Alert(
        "PlasmaMetricsForwardedLate",
        "max(plasma_flaredb_forward_lag_seconds) > 300",
        "5m",
        False,
        "the other cluster is {{ $value }} s behind",
        "plasma flaredb status",
    ),
    Alert(
        "PlasmaStoreWithoutLeader",
        'min(etcd_server_has_leader{role="store"}) == 0',
        "15s",
        True,
        "a member of the store knows no leader",
        "plasma chainfire members",
    ),
    Alert(
        "PlasmaStoreLeaderChanges",
        "max(increase(etcd_server_leader_changes_seen_total[1h])) > 5",
        "0s",
        False,
        "the store had {{ $value }} leaders within an hour: is its network or a disk slow?",
        "plasma chainfire status",
    ),
    Alert(
        "PlasmaStoreFull",
        "max(etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0)) > 0.8",
        "5m",
        False,
        "the store is filling up",
        "plasma doctor",
    ),
    Alert(
        "PlasmaDiskFull",
        "max by (instance) (plasma_chainfire_disk_full) > 0",
        "0s",
        True,
        "the disk of {{ $labels.instance }} has no space for the store",
        "plasma chainfire status",
    ),
    Alert(
        "PlasmaPoolFull",
        f"min by (pool) (plasma_vmc_pool_free_bytes) < {10 * 2**30}",
        "5m",
        False,
        "the pool {{ $labels.pool }} has little room left for disks",
        "plasma pool list",
    ),
    Alert(
        "PlasmaRoleRestarts",
        "increase(plasma_role_restarts[15m]) > 2",
        "0s",
        False,
        "{{ $labels.role }} crashes again and again on {{ $labels.instance }}",
        "journalctl -u plasma",
    ),
    Alert(
        "PlasmaIdentitiesAway",
        "max(plasma_iam_stale_seconds) > 60",
        "1m",
        False,
        "a service has not heard of users and roles for {{ $value }} s",
        "plasma iam log",
    ),
)

PANELS: Final = (
    Panel("Any one host may die", "min(plasma_vmc_any_host_may_die)", stat=True),
    Panel("VMs", "max by (state) (plasma_vmc_vms) > 0", legend="{{state}}"),
    Panel("Hosts", "max by (state) (plasma_vmc_hosts) > 0", legend="{{state}}"),
    Panel(
        "Memory of guests",
        "max by (host) (plasma_vmc_host_memory_taken_bytes / plasma_vmc_host_memory_bytes)",
        "percentunit",
        "{{host}}",
    ),
    Panel("Room for disks", "min by (pool) (plasma_vmc_pool_free_bytes)", "bytes", "{{pool}}"),
    Panel(
        "Leaders of the store", "max(increase(etcd_server_leader_changes_seen_total[1h]))", legend="in the last hour"
    ),
    Panel(
        "Synced writes of the store, 99 %",
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))",
        "s",
    ),
    Panel("Changes of the store", "rate(etcd_server_proposals_applied_total[1m])", "ops"),
    Panel("Size of the store", "etcd_mvcc_db_total_size_in_use_in_bytes", "bytes"),
    Panel("Roles that are not ready", "plasma_role_ready == 0", legend="{{role}} on {{instance}}"),
)


def rules() -> dict[str, Any]:
    """For ``rule_files`` of Prometheus."""
    return {
        "groups": [
            {
                "name": JOB,
                "rules": [
                    {
                        "alert": alert.name,
                        "expr": alert.when,
                        "for": alert.lasts,
                        "labels": {"severity": "critical" if alert.urgent else "warning"},
                        "annotations": {"summary": alert.says, "command": alert.do},
                    }
                    for alert in ALERTS
                ],
            }
        ]
    }


def scraping(machines: Mapping[str, Address], *, secure: bool) -> dict[str, Any]:
    """For Prometheus: its whole configuration. ``machines``: where each has its API. ``secure``: over TLS."""
    job: dict[str, Any] = {
        "job_name": JOB,
        "scheme": "https" if secure else "http",
        "static_configs": [
            {"targets": [str(address)], "labels": {"machine": name}} for name, address in sorted(machines.items())
        ],
    }
    if secure:
        job["tls_config"] = {"ca_file": "ca.crt"}
    return {
        "global": {"scrape_interval": "10s", "evaluation_interval": "10s"},
        "rule_files": ["plasma-alerts.yml"],
        "scrape_configs": [job],
    }


def dashboard() -> dict[str, Any]:
    """For Grafana, which asks for the source of the data when it is imported."""
    source = {"type": "prometheus", "uid": "${DS_PROMETHEUS}"}
    return {
        "__inputs": [{"name": "DS_PROMETHEUS", "label": "Prometheus", "type": "datasource", "pluginId": "prometheus"}],
        "title": "PlasmaCloud",
        "uid": "plasmacloud",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-6h", "to": "now"},
        "panels": [_draw(panel, number, source) for number, panel in enumerate(PANELS)],
    }


def _draw(panel: Panel, number: int, source: Mapping[str, str]) -> dict[str, Any]:
    defaults: dict[str, Any] = {"unit": panel.unit, "min": 0}
    if panel.stat:
        yes, no = {"text": "yes", "color": "green"}, {"text": "NO", "color": "orange"}
        defaults["mappings"] = [{"type": "value", "options": {"1": yes, "0": no}}]
    return {
        "id": number + 1,
        "title": panel.title,
        "type": "stat" if panel.stat else "timeseries",
        "datasource": source,
        "gridPos": {"x": 12 * (number % 2), "y": 8 * (number // 2), "w": 12, "h": 8},
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "targets": [{"refId": "A", "datasource": source, "expr": panel.query, "legendFormat": panel.legend}],
    }


def queries() -> Sequence[str]:
    """All that the files ask for."""
    return [*(alert.when for alert in ALERTS), *(panel.query for panel in PANELS)]
