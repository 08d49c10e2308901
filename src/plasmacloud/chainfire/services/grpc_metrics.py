"""gRPC call counts by method and status, under the names that etcd dashboards and alerts use.

The names are those of go-grpc-prometheus: https://github.com/grpc-ecosystem/go-grpc-prometheus
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from plasmacloud.chainfire.services.kv import API_VERSION
from plasmacloud.rpc.server.routes import CallKind, Route
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable, StreamCall, UnaryCall
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

_ONE_REQUEST: Final = frozenset({"/etcdserverpb.Maintenance/Snapshot", "/grpc.health.v1.Health/Watch"})
_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
_CANCELED: Final = "Canceled"  # Go's spelling; the only code whose name differs


class GrpcMetrics:
    """A Prometheus collector for the calls of one gRPC server, which ``server`` returns."""

    def __init__(self, table: ServiceTable, server: Callable[[], Server | None]) -> None:
        self._table = table
        self._server = server

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily  # see `plasmacloud.base.metrics`

        started = CounterMetricFamily("grpc_server_started", "RPCs started on the server", labels=_LABELS)
        handled = CounterMetricFamily(
            "grpc_server_handled", "RPCs completed on the server", labels=(*_LABELS, "grpc_code")
        )
        under_way = self._under_way()
        for route in self._table.routes.values():
            service, _, method = route.path.strip("/").partition("/")
            labels = (_kind(route), service, method)
            started.add_metric(labels, route.calls.started)
            for code, count in route.calls.by_status(under_way[route.path]).items():
                handled.add_metric((*labels, _code(code)), count)
        yield started
        yield handled
        yield _version("etcd_server_version", "server_version", API_VERSION)
        yield _version("etcd_cluster_version", "cluster_version", API_VERSION.rpartition(".")[0])

    def _under_way(self) -> Counter[str]:
        server = self._server()
        if server is None:
            return Counter()
        return Counter(
            stream.path
            for connection in server.connections
            for stream in connection.streams.values()
            if isinstance(stream, UnaryCall | StreamCall)
        )


def _version(name: str, label: str, version: str) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    family = GaugeMetricFamily(name, "The etcd release whose API the server implements", labels=[label])
    family.add_metric([version], 1)
    return family


def _kind(route: Route) -> str:
    if route.kind is CallKind.UNARY:
        return "unary"
    return "server_stream" if route.path in _ONE_REQUEST else "bidi_stream"


def _code(code: StatusCode) -> str:
    """Return the name of a status code as Go spells it."""
    if code is StatusCode.CANCELLED:
        return _CANCELED
    return code.name if code is StatusCode.OK else code.name.title().replace("_", "")
