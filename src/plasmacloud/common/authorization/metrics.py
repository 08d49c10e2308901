"""How old the identities are that a service decides by, for its ``/metrics``."""

from collections.abc import Iterable

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from plasmacloud.common.authorization.verifier import Verifier


class _Staleness(Collector):
    def __init__(self, verifier: Verifier) -> None:
        self._verifier = verifier

    def collect(self) -> Iterable[Metric]:
        """As of now."""
        stale = "Seconds since the store of identities was last heard of"
        yield GaugeMetricFamily("plasma_iam_stale_seconds", stale, self._verifier.stale_s)
        away = "Seconds since tokens could last be renewed"
        yield GaugeMetricFamily("plasma_iam_away_seconds", away, self._verifier.away_s)


def render_staleness(verifier: Verifier) -> bytes:
    """The text of this moment."""
    registry = CollectorRegistry()
    registry.register(_Staleness(verifier))
    return generate_latest(registry)
