"""One server's Prometheus metrics. They need no authentication, so they contain no bucket names."""

from collections.abc import Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.health import object_health
from plasmacloud.lightningstor.sites.status import summary_in


def collect(answered: Mapping[tuple[str, int], int], peers: DiskPeers, metadata_bytes: int) -> Iterator[Metric]:
    """Yield the current metrics."""
    requests = CounterMetricFamily("plasma_s3_requests", "S3 requests answered.", labels=["action", "status"])
    for (action, status), count in answered.items():
        requests.add_metric([action, str(status)], count)
    free = GaugeMetricFamily("plasma_s3_disk_free_bytes", "Disk space available for objects.", labels=["disk"])
    failed = GaugeMetricFamily("plasma_s3_disk_failed", "1 if the disk has failed.", labels=["disk"])
    damaged = CounterMetricFamily("plasma_s3_damaged_pieces", "Corrupt pieces found.", labels=["disk"])
    for disk in peers.local.values():
        free.add_metric([disk.id], disk.free_bytes)
        failed.add_metric([disk.id], bool(disk.problem))
        damaged.add_metric([disk.id], disk.damaged)
    yield from (requests, free, failed, damaged)
    yield GaugeMetricFamily("plasma_s3_safe", "1 if any one machine may die.", object_health(peers.layout).safe)
    yield GaugeMetricFamily("plasma_s3_metadata_bytes", "Estimated size of all object metadata.", metadata_bytes)
    yield GaugeMetricFamily(
        "plasma_s3_needs_rebuild", "1 if writes are suspended until a rebuild.", bool(peers.layout.catalog.hold)
    )
    summary = summary_in(peers.layout.view)
    yield GaugeMetricFamily("plasma_s3_replication_lag_seconds", "Age of the oldest unsent change.", summary.lag_s)
    yield GaugeMetricFamily("plasma_s3_replication_pending", "Objects that wait for replication.", summary.pending)
    yield GaugeMetricFamily("plasma_s3_replication_refused", "Objects refused or in conflict.", summary.refused)
    yield GaugeMetricFamily("plasma_s3_replication_failing", "Buckets with a replication problem.", summary.failing)
    if (last := peers.layout.healing.last) is not None:
        yield GaugeMetricFamily("plasma_s3_degraded_stripes", "Stripes that lack a piece.", last.degraded)
        yield GaugeMetricFamily("plasma_s3_unreadable_stripes", "Stripes that cannot be read.", last.unreadable)
        yield GaugeMetricFamily("plasma_s3_orphaned_stripes", "Stripes in quarantine.", last.orphans)
