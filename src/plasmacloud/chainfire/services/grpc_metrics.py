"""What clients call, by method and outcome, under the names that dashboards and alerts for etcd know.

They are those of go-grpc-prometheus: https://github.com/grpc-ecosystem/go-grpc-prometheus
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
_CANCELED: Final = "Canceled"  # with one l: the only code that is not its own name


class GrpcMetrics:
    """Of one server; ``server`` finds it."""

    def __init__(self, table: ServiceTable, server: Callable[[], Server | None]) -> None:
        self._table = table
        self._server = server

    def collect(self) -> Iterator[Metric]:
        """All families."""
        from prometheus_client.core import CounterMetricFamily  # see `plasmacloud.base.metrics`

        started = CounterMetricFamily("grpc_server_started", "Calls that have begun", labels=_LABELS)
        handled = CounterMetricFamily("grpc_server_handled", "Calls that have ended", labels=(*_LABELS, "grpc_code"))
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

    family = GaugeMetricFamily(name, "The release of etcd whose API this is", labels=[label])
    family.add_metric([version], 1)
    return family


def _kind(route: Route) -> str:
    if route.kind is CallKind.UNARY:
        return "unary"
    return "server_stream" if route.path in _ONE_REQUEST else "bidi_stream"


def _code(code: StatusCode) -> str:
    """As Go writes it."""
    if code is StatusCode.CANCELLED:
        return _CANCELED
    return code.name if code is StatusCode.OK else code.name.title().replace("_", "")
