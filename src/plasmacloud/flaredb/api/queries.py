"""The read endpoints of the Prometheus HTTP API."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
from aiohttp import web
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.api.results import instant_row, matrix_rows
from plasmacloud.flaredb.errors import BadData, RegionUnavailable, TooManySamples
from plasmacloud.flaredb.formats import protobuf
from plasmacloud.flaredb.formats.histograms import decode_histogram
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import LABEL_NAMES, label_value, read_key, unescaped
from plasmacloud.flaredb.node.peers import StoreCall
from plasmacloud.flaredb.node.querier import QUERY_S
from plasmacloud.flaredb.node.router import DEADLINE_S, PAGE_SAMPLES, halves
from plasmacloud.flaredb.patterns import PatternBudget
from plasmacloud.flaredb.promql import printer
from plasmacloud.flaredb.promql.context import Context
from plasmacloud.flaredb.promql.engine import LOOKBACK_MS, MAX_POINTS, Evaluation
from plasmacloud.flaredb.promql.reader import MAX_KEYS, SampleSource
from plasmacloud.flaredb.promql.replicas import logical_keys
from plasmacloud.flaredb.promql.syntax import parse, read_duration
from plasmacloud.flaredb.promql.vectors import MAX_SAMPLES, Vector, format_value
from plasmacloud.flaredb.rules import reports
from plasmacloud.flaredb.storage.commands import Selection, encode
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import SeriesSet

T = TypeVar("T")
_MAX_STEPS: Final = 11_000


async def query(request: MetricsRequest) -> web.Response:
    at_ms = request.time_ms("time", request.now_ms)

    def work(source: SampleSource) -> dict[str, Any]:
        found, context = _evaluate(request, source, np.array([at_ms]), 0, Evaluation.run)
        if isinstance(found, SeriesSet):
            stored = found.histograms
            return _matrix(request, found, (lambda each: decode_histogram(stored[each])) if stored else None)
        if isinstance(found, str):
            return {"resultType": "string", "result": [at_ms / 1000, found]}
        if not isinstance(found, Vector):
            return {"resultType": "scalar", "result": [at_ms / 1000, format_value(found[0])]}
        rows = _limited(request, list(zip(found.keys, found.values[:, 0].tolist(), strict=True)))
        return {"resultType": "vector", "result": [instant_row(key, at_ms, context.value(cell)) for key, cell in rows]}

    return await _with_stats(request, work)


async def query_range(request: MetricsRequest) -> web.Response:
    start, end, step = request.time_ms("start"), request.time_ms("end"), request.duration_ms("step")
    if not 0 <= (end - start) // step <= _MAX_STEPS:
        raise BadData(f"end must not be before start, or more than {_MAX_STEPS} steps after it")
    steps = np.arange(start, end + 1, step)

    def work(source: SampleSource) -> dict[str, Any]:
        series, context = _evaluate(request, source, steps, step, Evaluation.run_range)
        return _matrix(request, series, context.histograms.__getitem__ if context.histograms else None)

    return await _with_stats(request, work)


async def series(request: MetricsRequest) -> web.Response:
    """Return the label sets of the matching series."""
    request.text("match[]")
    return await _of_keys(request, lambda keys: [read_key(key) for key in _limited(request, sorted(keys))])


async def label_names(request: MetricsRequest) -> web.Response:
    """Return the sorted label names of the matching series."""
    return await _of_keys(
        request, lambda keys: _limited(request, sorted({name for key in keys for name in read_key(key)})), LABEL_NAMES
    )


async def label_values(request: MetricsRequest) -> web.Response:
    """Return the sorted values that a label has in the matching series."""
    name = unescaped(request.http.path.split("/")[-2]).encode(errors="replace").decode()
    return await _of_keys(
        request, lambda keys: _limited(request, sorted({label_value(key, name).decode() for key in keys} - {""})), name
    )


async def count(request: MetricsRequest) -> web.Response:
    """Count the selected raw samples from the oldest on. The count is not ``complete`` if it stops at the limit."""
    pending = [await request.selection(PAGE_SAMPLES)]

    def work(source: SampleSource) -> dict[str, object]:
        samples, keys, starts = 0, set[bytes](), list[int]()
        while pending and samples < MAX_SAMPLES:
            try:
                page = source.select(part := pending.pop())
            except TooManySamples:
                pending.extend(reversed(halves(part)))
                continue
            samples += len(page.times)
            keys.update(page.keys)
            starts += [int(page.times.min())] if page.keys else []
        return {
            "samples": samples,
            "series": len(keys),
            "oldest_ms": min(starts, default=None),
            "complete": not pending,
        }

    return request.success(await request.backend.querier.run(request.tenant, work))


async def remote_read(request: MetricsRequest) -> web.Response:
    """Serve a remote read request with the samples response type, which every client supports."""
    asked = bytes(protobuf.unsnap(await request.body(1 << 16)))

    def work(source: SampleSource) -> bytes:
        results, left, patterns = [], MAX_POINTS, PatternBudget()
        for matchers, start, end in protobuf.read_queries(asked):
            found = source.select(Selection([patterns.checked(matchers)], start, end, left))
            results.append(protobuf.nested(1, protobuf.write_series(found)))
            left -= len(found.times) + sum(map(len, found.keys)) // 64
        return protobuf.snap(b"".join(results))

    body = await request.backend.querier.run(request.tenant, work)
    return web.Response(body=body, content_type="application/x-protobuf", headers={"Content-Encoding": "snappy"})


async def format_query(request: MetricsRequest) -> web.Response:
    """Pretty-print a query."""
    return request.success(await asyncio.to_thread(lambda: printer.format_query(parse(request.text("query")))))


async def rules(request: MetricsRequest) -> web.Response:
    """Return the rules or the alerts as of their last evaluation, from the store that evaluates them."""
    if (kind := request.text("type", "").lower()) not in ("", "alert", "record"):
        raise BadData('invalid parameter "type": must be alert or record')
    only_alerts, links = request.http.path.endswith("/alerts"), request.backend.router.links
    groups, names, files = (request.parameters.get(each, []) for each in ("rule_group[]", "rule_name[]", "file[]"))
    selectors = (await request.selection(0)).selectors
    page = request.limit("group_limit"), request.text("group_next_token", "")
    most_alerts = 0 if request.text("exclude_alerts", "") == "true" and not only_alerts else None
    asked = reports.RuleQuery(request.tenant, only_alerts, kind, groups, names, most_alerts, files, selectors, *page)
    deadline_s, problem = asyncio.get_running_loop().time() + DEADLINE_S, "no store evaluates the rules"
    while asyncio.get_running_loop().time() < deadline_s:
        for store in (each for each in links.map.stores.values() if each.places):
            try:
                _, body = await links.call(store.id, StoreCall.RULES, encode(asked), timeout_s=QUERY_S)
                return request.success(msgspec.Raw(bytes(body)))
            except PlasmaError as error:
                problem = str(error)
        await asyncio.sleep(0.1)
    raise RegionUnavailable(problem)


async def _of_keys(
    request: MetricsRequest, make: Callable[[list[bytes]], object], one_per: str | None = None
) -> web.Response:
    """Answer from the keys of the matching series, or from at least one key for each value of the label ``one_per``."""
    selection = replace(await request.selection(MAX_KEYS, keys_only=True), one_per=one_per)
    mentioned = {each.name for matchers in selection.selectors for each in matchers} | ({one_per} if one_per else set())

    def work(source: SampleSource) -> object:
        source = source.ignoring(mentioned)
        return make([*dict.fromkeys(logical_keys(source.stored_keys(selection), source.replica_labels))])

    return request.success(await request.backend.querier.run(request.tenant, work, keys_of=selection))


async def _with_stats(request: MetricsRequest, work: Callable[[SampleSource], dict[str, Any]]) -> web.Response:
    def measured(source: SampleSource) -> dict[str, Any]:
        began_s, result, ended_s = time.monotonic(), work(source), time.monotonic()
        timings = {"execQueueTime": began_s - queued_s, "evalTotalTime": ended_s - began_s}
        samples = {"totalQueryableSamples": sum(source.reads), "peakSamples": max(source.reads, default=0)}
        return result | {"stats": {"timings": timings | {"execTotalTime": ended_s - queued_s}, "samples": samples}}

    queued_s, querier = time.monotonic(), request.backend.querier
    return request.success(await querier.run(request.tenant, measured if request.text("stats", "") else work))


def _evaluate(
    request: MetricsRequest, source: SampleSource, steps: Array, step_ms: int, run: Callable[[Evaluation, str], T]
) -> tuple[T, Context]:
    timeout_s = min(QUERY_S, request.duration_ms("timeout", str(QUERY_S)) / 1000)
    lookback_ms = read_duration(request.text("lookback_delta", "0"), "lookback_delta") or LOOKBACK_MS
    evaluation = Evaluation(source, steps, timeout_s=timeout_s, lookback_ms=lookback_ms, step_ms=step_ms)
    evaluation.context.is_abandoned = lambda: request.http.transport is None
    found = run(evaluation, request.text("query"))
    request.warnings += evaluation.context.warnings
    request.infos += evaluation.context.infos
    return found, evaluation.context


def _limited(request: MetricsRequest, found: list[T]) -> list[T]:
    if len(kept := found[: request.limit()]) < len(found):
        request.warnings.append("results truncated due to limit")
    return kept


def _matrix(request: MetricsRequest, found: SeriesSet, histogram: Callable[[int], Histogram] | None) -> dict[str, Any]:
    if len(found.times) > MAX_POINTS:
        raise TooManySamples(MAX_POINTS)
    return {"resultType": "matrix", "result": _limited(request, matrix_rows(found, histogram))}
