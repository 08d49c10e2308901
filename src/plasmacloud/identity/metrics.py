"""Metrics for the staleness of a service's copy of the IAM data."""

from collections.abc import Iterable

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from plasmacloud.identity.verifier import Verifier


class _Staleness(Collector):
    def __init__(self, verifier: Verifier) -> None:
        self._verifier = verifier

    def collect(self) -> Iterable[Metric]:
        stale = "Seconds since the IAM data was last confirmed by the store"
        yield GaugeMetricFamily("plasma_iam_stale_seconds", stale, self._verifier.stale_s)
        away = "Seconds since tokens could last be renewed"
        yield GaugeMetricFamily("plasma_iam_away_seconds", away, self._verifier.away_s)


def render_staleness(verifier: Verifier) -> bytes:
    """Render the current staleness metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    registry.register(_Staleness(verifier))
    return generate_latest(registry)
