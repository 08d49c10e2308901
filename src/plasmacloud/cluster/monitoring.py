"""Prometheus and Grafana configuration: scrape targets, alerting rules and a dashboard.

All metrics come from each machine's ``/metrics`` page, where they are labelled by role.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from plasmacloud.base.address import Address

JOB: Final = "plasma"
RUNBOOKS: Final = "docs/protect/monitoring-and-runbooks.md"
"""The page with the runbooks, in a checkout or below /usr/share/doc/plasmacloud."""


class Alert(NamedTuple):
    """An alerting rule. ``lasts`` is its ``for`` duration, and ``urgent`` gives it critical severity."""

    name: str
    when: str
    lasts: str
    urgent: bool
    says: str
    do: str


class Panel(NamedTuple):
    """A dashboard panel. ``legend`` is a Grafana legend format; ``stat`` shows one large value instead of a graph."""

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
        "PlasmaMetricsMissing",
        "plasma_role_scraped == 0",
        "2m",
        False,
        "{{ $labels.role }} on {{ $labels.instance }} delivers no metrics, so its alerts cannot fire",
        "plasma doctor",
    ),
    Alert(
        "PlasmaAssessmentMissing",
        'absent(plasma_vmc_assessed_revision > 0) and on() plasma_role_ready{role="api"}',
        "1m",
        True,
        "no API server reports a current assessment of the cluster",
        "plasma status",
    ),
    Alert(
        "PlasmaNoHostMayDie",
        "min(plasma_vmc_any_host_may_die) == 0",
        "5m",
        False,
        "some VMs would not recover from the next host failure",
        "plasma status",
    ),
    Alert(
        "PlasmaHostLost",
        'max(plasma_vmc_hosts{state="lost"}) > 0',
        "1m",
        False,
        "{{ $value }} hosts have lost their lease",
        "plasma host list",
    ),
    Alert(
        "PlasmaMachineUnhealthy",
        "max(plasma_vmc_failing_checks) > 0",
        "1m",
        False,
        "{{ $value }} health checks fail on machines that are alive",
        "plasma status",
    ),
    Alert(
        "PlasmaVmsDown",
        'max(plasma_vmc_vms{state=~"waiting|failed"}) > 0',
        "1m",
        True,
        "{{ $value }} VMs should be running but are not",
        "plasma vm list",
    ),
    Alert(
        "PlasmaVmReplicationFailing",
        "max(plasma_vmc_site_problems) > 0",
        "1m",
        False,
        "{{ $value }} replicated VMs exceed the lag target or need an operator",
        "plasma site status",
    ),
    Alert(
        "PlasmaNetworksUnsafe",
        "max(plasma_network_safe) == 0",
        "5m",
        False,
        "VM networks would not survive a host failure",
        "plasma network status",
    ),
    Alert(
        "PlasmaUplinkDown",
        "max by (host, uplink) (plasma_network_uplink_up) == 0",
        "2m",
        False,
        "the uplink {{ $labels.uplink }} of {{ $labels.host }} carries no packets",
        "plasma network status",
    ),
    Alert(
        "PlasmaLoadBalancerDown",
        "max(plasma_network_balancers_down) > 0",
        "1m",
        True,
        "{{ $value }} load balancers have no healthy member",
        "plasma network balancer list",
    ),
    Alert(
        "PlasmaObjectsLackCopies",
        "max(plasma_s3_safe) == 0",
        "15m",
        False,
        "object storage would not survive a machine failure",
        "plasma s3 status",
    ),
    Alert(
        "PlasmaObjectDiskFull",
        "plasma_s3_disk_free_bytes == 0",
        "5m",
        False,
        "an object storage disk on {{ $labels.instance }} is full",
        "plasma s3 status",
    ),
    Alert(
        "PlasmaMetricsLackReplicas",
        "max(plasma_flaredb_safe) == 0",
        "15m",
        False,
        "the metrics store would not survive a machine failure",
        "plasma flaredb status",
    ),
    Alert(
        "PlasmaMetricsForwardedLate",
        "max(plasma_flaredb_forward_lag_seconds) > 300",
        "5m",
        False,
        "metrics forwarding to the remote cluster is {{ $value }} s behind",
        "plasma flaredb status",
    ),
    Alert(
        "PlasmaStoreWithoutLeader",
        'min(etcd_server_has_leader{role="store"}) == 0',
        "15s",
        True,
        "a store member has no leader",
        "plasma chainfire members",
    ),
    Alert(
        "PlasmaStoreLeaderChanges",
        "max(increase(etcd_server_leader_changes_seen_total[1h])) > 5",
        "0s",
        False,
        "the store changed leader {{ $value }} times in an hour; check for a slow network or disk",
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
        f"min by (pool) (plasma_vmc_pool_free_bytes) < {10 * 2**30} "
        "or max by (pool) (plasma_vmc_drive_space_level) > 0",
        "5m",
        False,
        "pool {{ $labels.pool }} is low on free space",
        "plasma pool list",
    ),
    Alert(
        "PlasmaRoleRestarts",
        "increase(plasma_role_restarts[15m]) > 2",
        "0s",
        False,
        "{{ $labels.role }} is crash-looping on {{ $labels.instance }}",
        "journalctl -u plasma",
    ),
    Alert(
        "PlasmaIdentitiesAway",
        "max(plasma_iam_stale_seconds) > 60",
        "1m",
        False,
        "a service's copy of the IAM data has been stale for {{ $value }} s",
        "plasma iam log",
    ),
)

PANELS: Final = (
    Panel("Any one host may die", "min(plasma_vmc_any_host_may_die)", stat=True),
    Panel("VMs", "max by (state) (plasma_vmc_vms) > 0", legend="{{state}}"),
    Panel("Hosts", "max by (state) (plasma_vmc_hosts) > 0", legend="{{state}}"),
    Panel(
        "Guest memory",
        "max by (host) (plasma_vmc_host_memory_taken_bytes / plasma_vmc_host_memory_bytes)",
        "percentunit",
        "{{host}}",
    ),
    Panel("Free pool space", "min by (pool) (plasma_vmc_pool_free_bytes)", "bytes", "{{pool}}"),
    Panel(
        "Store leader changes", "max(increase(etcd_server_leader_changes_seen_total[1h]))", legend="in the last hour"
    ),
    Panel(
        "Store WAL fsync latency, p99",
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))",
        "s",
    ),
    Panel("Store write rate", "rate(etcd_server_proposals_applied_total[1m])", "ops"),
    Panel("Store size", "etcd_mvcc_db_total_size_in_use_in_bytes", "bytes"),
    Panel("Roles that are not ready", "plasma_role_ready == 0", legend="{{role}} on {{instance}}"),
)


def rules() -> dict[str, Any]:
    """Return the Prometheus alerting rules file."""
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
                        "annotations": {
                            "summary": alert.says,
                            "command": alert.do,
                            "runbook": f"{RUNBOOKS}#{alert.name.lower()}",
                        },
                    }
                    for alert in ALERTS
                ],
            }
        ]
    }


def scraping(machines: Mapping[str, Address], *, secure: bool, token: bool = False) -> dict[str, Any]:
    """Return a complete Prometheus configuration. ``machines`` maps names to API addresses; ``secure`` uses TLS.

    With ``token``, Prometheus sends the API token in the file of that name.
    """
    job: dict[str, Any] = {
        "job_name": JOB,
        "scheme": "https" if secure else "http",
        "static_configs": [
            {"targets": [str(address)], "labels": {"machine": name}} for name, address in sorted(machines.items())
        ],
    }
    if secure:
        job["tls_config"] = {"ca_file": "ca.crt"}
    if token:
        job["authorization"] = {"credentials_file": "token"}
    return {
        "global": {"scrape_interval": "10s", "evaluation_interval": "10s"},
        "rule_files": ["plasma-alerts.yml"],
        "scrape_configs": [job],
    }


def dashboard() -> dict[str, Any]:
    """Return the Grafana dashboard, which asks for its data source on import."""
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
