"""The read endpoints of the Prometheus HTTP API."""

import contextlib
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from aiohttp import web

from plasmacloud.flaredb import records
from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.errors import BadData, TooManySamples
from plasmacloud.flaredb.formats import protobuf
from plasmacloud.flaredb.labels import label_value, read_key, unescaped
from plasmacloud.flaredb.node.querier import QUERY_S, Select
from plasmacloud.flaredb.promql.engine import Evaluation, QueryResult
from plasmacloud.flaredb.promql.syntax import checked, parse
from plasmacloud.flaredb.promql.vectors import MAX_SAMPLES, Vector, format_value, single
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.kernels import Array
from plasmacloud.flaredb.storage.samples import SeriesSet, offsets_of

T = TypeVar("T")
_MAX_STEPS: Final = 11_000
_MAX_POINTS: Final = 5_000_000
"""The maximum number of points in a response."""
_RULE_TYPES: Final = {"": ("alerting", "recording"), "alert": ("alerting",), "record": ("recording",)}


async def query(request: MetricsRequest) -> web.Response:
    at_ms = request.time_ms("time", request.now_ms)

    def work(select: Select) -> dict[str, Any]:
        found = _evaluate(request, select, np.array([at_ms]))
        if isinstance(found, SeriesSet):
            return _matrix(request, found)
        if isinstance(found, str):
            return {"resultType": "string", "result": [at_ms / 1000, found]}
        if not isinstance(found, Vector):
            return {"resultType": "scalar", "result": [at_ms / 1000, format_value(found[0])]}
        rows = _limited(request, list(zip(found.keys, found.values[:, 0].tolist(), strict=True)))
        result = [{"metric": read_key(key), "value": [at_ms / 1000, format_value(value)]} for key, value in rows]
        return {"resultType": "vector", "result": result}

    return request.success(await request.backend.querier.run(request.tenant, work))


async def query_range(request: MetricsRequest) -> web.Response:
    start, end, step = request.time_ms("start"), request.time_ms("end"), request.duration_ms("step")
    if not 0 <= (end - start) // step <= _MAX_STEPS:
        raise BadData(f"end must not be before start, or more than {_MAX_STEPS} steps after it")
    steps = np.arange(start, end + 1, step)

    def work(select: Select) -> dict[str, Any]:
        found = _evaluate(request, select, steps)
        if isinstance(found, SeriesSet | str):
            raise BadData("a range query must evaluate to a scalar or an instant vector")
        keys, values, present, _ = found if isinstance(found, Vector) else single(found)
        times = np.broadcast_to(steps, values.shape)[present]
        return _matrix(request, SeriesSet(keys, offsets_of(present.sum(axis=1)), times, values[present]))

    return request.success(await request.backend.querier.run(request.tenant, work))


async def series(request: MetricsRequest) -> web.Response:
    """Return the label sets of the matching series."""
    request.text("match[]")
    return await _of_keys(request, lambda keys: [read_key(key) for key in _limited(request, sorted(keys))])


async def label_names(request: MetricsRequest) -> web.Response:
    """Return the sorted label names of the matching series."""
    return await _of_keys(
        request, lambda keys: _limited(request, sorted({name for key in keys for name in read_key(key)}))
    )


async def label_values(request: MetricsRequest) -> web.Response:
    name = unescaped(request.http.path.split("/")[-2]).encode(errors="replace").decode()
    return await _of_keys(
        request, lambda keys: _limited(request, sorted({label_value(key, name).decode() for key in keys} - {""}))
    )


async def remote_read(request: MetricsRequest) -> web.Response:
    """Serve a remote read request with the samples response type, which every client supports."""
    asked = bytes(protobuf.unsnap(await request.body(1 << 16)))

    def work(select: Select) -> bytes:
        results, left = [], _MAX_POINTS
        for matchers, start, end in protobuf.read_queries(asked):
            found = select(Selection([checked(matchers)], start, end, left))
            results.append(protobuf.nested(1, protobuf.write_series(found)))
            left -= len(found.times)
        return protobuf.snap(b"".join(results))

    body = await request.backend.querier.run(request.tenant, work)
    return web.Response(body=body, content_type="application/x-protobuf", headers={"Content-Encoding": "snappy"})


async def format_query(request: MetricsRequest) -> web.Response:
    """Pretty-print a query. The formatter drops quotes around names, so a query that needs them is left unchanged."""
    text = request.text("query")
    tree = parse(text)
    with contextlib.suppress(BadData):
        if str(parse(pretty := tree.prettify())) == str(tree):
            text = pretty
    return request.success(text)


async def rules(request: MetricsRequest) -> web.Response:
    """Return the rules or the alerts as of their last evaluation."""
    stored = (await request.backend.client.get(records.RULE_STATES + request.tenant)).first
    groups = [] if stored is None else msgspec.json.decode(stored.value)
    if request.http.path.endswith("/rules"):
        kinds = _RULE_TYPES.get(request.text("type", "").lower())
        if kinds is None:
            raise BadData('invalid parameter "type": must be alert or record')
        shown = [group | {"rules": [rule for rule in group["rules"] if rule["type"] in kinds]} for group in groups]
        return request.success({"groups": [group for group in shown if group["rules"]]})
    return request.success(
        {"alerts": [alert for group in groups for rule in group["rules"] for alert in rule["alerts"]]}
    )


async def _of_keys(request: MetricsRequest, make: Callable[[list[bytes]], object]) -> web.Response:
    selection = request.selection(5 * MAX_SAMPLES, keys_only=True)
    return request.success(
        await request.backend.querier.run(request.tenant, lambda select: make(select(selection).keys))
    )


def _evaluate(request: MetricsRequest, select: Select, steps: Array) -> QueryResult:
    timeout_s = min(QUERY_S, request.duration_ms("timeout", str(QUERY_S)) / 1000)
    lookback_ms = request.duration_ms("lookback_delta", "300")
    return Evaluation(select, steps, timeout_s=timeout_s, lookback_ms=lookback_ms).run(request.text("query"))


def _limited(request: MetricsRequest, found: list[T]) -> list[T]:
    if len(kept := found[: request.limit()]) < len(found):
        request.warnings.append("results truncated due to limit")
    return kept


def _matrix(request: MetricsRequest, found: SeriesSet) -> dict[str, Any]:
    """Build a matrix result. Arrow formats the numbers, which is most of the work."""
    if len(found.times) > _MAX_POINTS:
        raise TooManySamples(_MAX_POINTS)
    times, values = (pa.array(each).cast(pa.string()) for each in (found.times / 1000, found.values))
    if not np.isfinite(found.values).all():
        for text, where in (("NaN", np.isnan), ("+Inf", np.isposinf), ("-Inf", np.isneginf)):
            values = pc.if_else(where(found.values), text, values)
    points = pa.LargeListArray.from_arrays(found.offsets, pc.binary_join_element_wise(times, values, ',"'))
    texts = pc.binary_join(points, '"],[').cast(pa.binary()).to_pylist()
    rows = sorted((list(read_key(key).items()), text) for key, text in zip(found.keys, texts, strict=True) if text)
    result = [
        {"metric": dict(labels), "values": msgspec.Raw(b'[[%b"]]' % text)} for labels, text in _limited(request, rows)
    ]
    return {"resultType": "matrix", "result": result}
