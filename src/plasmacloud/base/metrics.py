"""Prometheus metrics, collected at scrape time.

Counters and gauges are plain attributes of the objects that update them; a *collector* turns them into metric families
during a scrape, so recording costs one addition. `prometheus_client` provides the text format and process metrics, and
is imported at the first scrape to keep startup fast.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from plasmacloud.base.latency import LatencyHistogram

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from prometheus_client.metrics_core import Metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


def latency_family(name: str, documentation: str, latencies: LatencyHistogram) -> Metric:
    """Convert a histogram to a Prometheus metric family."""
    from prometheus_client.core import HistogramMetricFamily

    return HistogramMetricFamily(name, documentation, buckets=latencies.buckets(), sum_value=latencies.sum_s)


class _Collected:
    """Adapts a function to the collector interface of `prometheus_client`."""

    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        self.collect = collect


class Metrics:
    """The metrics that one process exports: process metrics and those of its collectors."""

    def __init__(self, *collectors: Callable[[], Iterable[Metric]]) -> None:
        """Each collector is called at every scrape, on the thread that renders."""
        self._collectors = collectors
        self._registry: CollectorRegistry | None = None

    def render(self) -> bytes:
        """Return the current metrics in the text format `CONTENT_TYPE`."""
        from prometheus_client import generate_latest

        return generate_latest(self._registry or self.load())

    @property
    def loaded(self) -> bool:
        return self._registry is not None

    def load(self) -> CollectorRegistry:
        """Build the registry. This takes about 30 ms, so servers call it off the event loop's thread."""
        from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector

        registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)
        for collect in self._collectors:
            registry.register(_Collected(collect))
        self._registry = registry
        return registry
