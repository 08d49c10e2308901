"""What one server tells Prometheus. Nobody has to sign for it, so it has no names of buckets."""

from collections.abc import Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.health import judge_objects


def collect(answered: Mapping[tuple[str, int], int], peers: DiskPeers) -> Iterator[Metric]:
    """Of this moment."""
    requests = CounterMetricFamily("plasma_s3_requests", "Requests that were answered.", labels=["action", "status"])
    for (action, status), count in answered.items():
        requests.add_metric([action, str(status)], count)
    free = GaugeMetricFamily("plasma_s3_disk_free_bytes", "What objects may still take of a disk.", labels=["disk"])
    failed = GaugeMetricFamily("plasma_s3_disk_failed", "1: the disk is used no more.", labels=["disk"])
    damaged = CounterMetricFamily("plasma_s3_damaged_pieces", "Pieces that were not as written.", labels=["disk"])
    for disk in peers.local.values():
        free.add_metric([disk.id], disk.free_bytes)
        failed.add_metric([disk.id], bool(disk.problem))
        damaged.add_metric([disk.id], disk.damaged)
    yield from (requests, free, failed, damaged)
    yield GaugeMetricFamily("plasma_s3_safe", "1: any one machine may die.", judge_objects(peers.layout).safe)
    if (last := peers.layout.healing.last) is not None:
        yield GaugeMetricFamily("plasma_s3_degraded_stripes", "Stripes that lack a piece.", last.degraded)
        yield GaugeMetricFamily("plasma_s3_unreadable_stripes", "Stripes that lack too many.", last.unreadable)
