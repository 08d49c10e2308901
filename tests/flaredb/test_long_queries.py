"""Queries in slices, on rollups and on HA pairs give the answers of plain queries on the raw samples."""

import asyncio
import threading
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest
from memory_flaredb import MemoryStore
from msgspec.structs import replace
from promql_script import empty_region, write

from plasmacloud.base.shared_budget import SharedBudget
from plasmacloud.flaredb.api import tabular
from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.formats.histograms import encode_histogram
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import checked_key, make_key
from plasmacloud.flaredb.node.querier import Querier
from plasmacloud.flaredb.node.query_memory import SMALL_SAMPLES, QueryMemory
from plasmacloud.flaredb.promql import engine, reader
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.rollups import RollupTier, summarize
from plasmacloud.flaredb.storage import blocks, checkpoints
from plasmacloud.flaredb.storage.commands import AppendSamples, RegisterSeries, Selection, encode
from plasmacloud.flaredb.storage.samples import FOREVER, STALE, pack_run
from support.wait import DEADLINE_S, wait_until_async

HOUR = 3_600_000
TIMES = np.arange(7_000, 12 * HOUR, 15_000)


def key(name, **labels):
    return make_key({"__name__": name, **labels})


def region_of(series):
    region = empty_region()
    write(
        region,
        [
            (name, int(at), value)
            for name, (times, values) in series.items()
            for at, value in zip(times, values, strict=True)
        ],
    )
    return region


def evaluate(source, query, steps):
    found = engine.Evaluation(source, np.array(steps), timeout_s=DEADLINE_S).run(query)
    return {name: np.where(present, values, np.nan).tolist() for name, values, present in zip(*found[:3], strict=True)}


def about(rows, tolerance=1e-9):
    assert rows
    return {name: pytest.approx(values, rel=tolerance, nan_ok=True) for name, values in rows.items()}


@pytest.fixture(scope="module")
def raw():
    """Counters that rise by 1 a second and restart never, often, or exactly between two hours; and a gauge."""
    ticks = np.arange(len(TIMES))
    series = {key("c", n=str(n)): (TIMES, 15.0 * (ticks % n + 1)) for n in (10**6, 1000, 240, 77)}
    series[key("g")] = TIMES, 50 + 20 * np.sin(ticks / 50)
    series[key("h")] = (
        TIMES[::4],
        [encode_histogram(Histogram(0, n, n, {1: n})) for n in 60.0 * (ticks[:720] % 100 + 1)],
    )
    return region_of(series)


@pytest.mark.parametrize(
    "query",
    [
        "rate(c[5m])",
        "sum(increase(c[6h]))",
        "topk(1, c)",
        "quantile_over_time(0.9, g[1h]) + predict_linear(g[30m], 60)",
        "max_over_time(sum(rate(c[5m]))[2h:7m]) / scalar(g @ end())",
        "histogram_sum(sum(rate(h[10m])))",
    ],
)
def test_slices_do_not_change_the_answer(raw, query, monkeypatch):
    steps, sizes = range(0, 13 * HOUR, 1_100_000), []

    def select(selection):
        found = raw.view().select(selection)
        sizes.append(len(found.times))
        return found

    whole = evaluate(SampleSource(raw.view().select), query, steps)
    monkeypatch.setattr(reader, "SLICE_SAMPLES", 500)
    monkeypatch.setattr(engine, "SLICE_CELLS", 30)
    assert evaluate(SampleSource(select), query, steps) == about(whole)
    assert len(sizes) > 2
    assert max(sizes) <= len(TIMES)


def rolled_up(raw, every_ms, floor_ms=0, kinds=8):
    region = empty_region()
    for keys, run in summarize(raw.view().select(Selection([[]], 0, FOREVER, FOREVER)), every_ms)[:kinds]:
        ids = np.frombuffer(
            region.apply(1, encode(RegisterSeries([*map(checked_key, keys)], 0, (0, 1 << 16), 99))), np.int32
        )
        region.apply(1, encode(AppendSamples(pack_run(run._replace(ids=ids[run.ids])), run.histograms)))
    return RollupTier(every_ms, floor_ms, region.view()._replace(floor_ms=floor_ms).select)


def expired(raw, floor_ms, *tiers):
    return SampleSource(raw.view()._replace(floor_ms=floor_ms).select, (), floor_ms, tiers)


@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize(
    "query",
    ["rate(c[5m])", "irate(c[1m])", "increase(c[3h])", "count_over_time(g[90m])", "histogram_count(rate(h[5m]))"],
)
def test_a_dashboard_works_unchanged_after_the_samples_have_expired(raw, query, sliced, monkeypatch):
    steps = range(4 * HOUR, 12 * HOUR, 1_100_000)
    wanted = evaluate(SampleSource(raw.view().select), query, steps)
    if query.startswith(("rate", "histogram")):  # Extrapolation towards zero distorts short windows after a reset.
        wanted = {name: [1.0] * len(steps) for name in wanted}
    if sliced:
        monkeypatch.setattr(reader, "SLICE_SAMPLES", 300)
    source = expired(raw, 9 * HOUR + 600_000, rolled_up(raw, 300_000, 6 * HOUR), rolled_up(raw, HOUR))
    found = evaluate(source, query, steps)
    old = sum(step < 9 * HOUR for step in steps) if query.startswith(("rate", "histogram")) else len(steps)
    assert {name: row[:old] for name, row in found.items()} == about(
        {name: row[:old] for name, row in wanted.items()}, 0.01
    )


def test_whole_intervals_are_exact_and_series_stay_listed(raw):
    source, steps = expired(raw, 20 * HOUR, rolled_up(raw, HOUR)), range(2 * HOUR, 12 * HOUR, HOUR)
    for query in (
        "g",
        *(f"{name}_over_time(g[2h])" for name in ("min", "max", "sum", "avg", "count", "first", "last")),
    ):
        assert evaluate(source, query, steps) == about(evaluate(SampleSource(raw.view().select), query, steps))
    everything = Selection([[]], 0, FOREVER, FOREVER)
    assert source.stored_keys(everything) == raw.view().select(everything).keys
    assert source.stored_keys(replace(everything, start=13 * HOUR)) == []


def test_rollups_of_release_0_2_0_give_rates_across_single_resets(raw):
    source = expired(raw, 20 * HOUR, rolled_up(raw, HOUR, kinds=5))
    assert evaluate(source, 'sum(rate(c{n=~"1000+"}[5m]))', range(2 * HOUR, 12 * HOUR, HOUR)) == about({b"": [2] * 10})


def test_an_ha_pair_counts_once_and_fills_its_gaps():
    first, second = np.delete(TIMES[:400], np.s_[100:200]), TIMES[:300] + 6000
    ending = np.append(np.ones(99), STALE)
    region = region_of(
        {
            key("c", __replica__="a"): (first, first / 1000),
            key("c", __replica__="b"): (second, second / 1000),
            key("c", n="alone"): (first, first / 1000),
            key("up", __replica__="a"): (TIMES[:100], ending),
            key("up", __replica__="b"): (second[:200], np.append(np.ones(100), ending)),
        }
    )
    source, steps = SampleSource(region.view().select, ["__replica__"]), range(600_000, 6_000_000, 50_000)
    assert evaluate(source, 'rate(c{n=""}[5m])', steps) == about({b"": [1] * len(steps)}, 0.08)
    assert evaluate(source, 'count_over_time(c{n=""}[5m])', steps) == about({b"": [20] * len(steps)}, 0.06)
    assert evaluate(source, "count(up)", steps) == about({b"": [1 if at < second[199] else np.nan for at in steps]})
    assert evaluate(source, "count(c)", [600_000]) == {b"": [2]}
    assert evaluate(source, "count(count by (__replica__) (up))", [600_000]) == {b"": [2]}


def test_short_lived_series_count_only_with_their_samples():
    pods = {key("pod", n=str(n)): (300_000 * n + 60_000 * np.arange(1, 4), [1.0, 3.0, 2.0]) for n in range(2016)}
    source, week = SampleSource(region_of(pods).view().select), 168 * HOUR
    assert evaluate(source, "sum(max_over_time(max by (n) (pod)[7d:1m]))", [week]) == {b"": [3 * 2016]}
    panel = engine.Evaluation(source, np.arange(0, week, 60_000), timeout_s=DEADLINE_S, lookback_ms=1).run_range("pod")
    assert {name: (times.tolist(), values.tolist()) for name, times, values in panel.each()} == {
        name: (times.tolist(), values) for name, (times, values) in pods.items()
    }


def test_a_read_that_is_too_large_is_refused_before_any_block_is_decoded(tmp_path, monkeypatch):
    writer = checkpoints.CheckpointWriter(region_of({key("g"): (TIMES, TIMES / 7)}), GroupState(sequence=0), None)
    view = checkpoints.load(tmp_path, writer.write(tmp_path)).view()
    assert len(view.select(Selection([[]], 0, FOREVER, len(TIMES))).times) == len(TIMES)
    monkeypatch.setattr(blocks.PackedBlock, "read", None)
    with pytest.raises(TooManySamples):
        view.select(Selection([[]], 0, FOREVER, len(TIMES) - 1))


@pytest.mark.parametrize(("samples", "at_once"), [(SMALL_SAMPLES, 3), (SMALL_SAMPLES + 1, 1)])
def test_the_queries_of_all_queriers_share_one_memory_budget(samples, at_once):
    holding, waiting, finish = [], set(), threading.Event()

    class Share(SharedBudget):
        def take(self, tenant, timeout_s):
            if super().take(tenant):
                return True
            waiting.add(threading.get_ident())
            return super().take(tenant, timeout_s=timeout_s)

    def work(source):
        source.reserve(samples)
        holding.append(source)
        return finish.wait(DEADLINE_S)

    async def main():
        router = (await MemoryStore().create("t")).router
        router.query_memory = memory = QueryMemory(3 * SMALL_SAMPLES)
        memory.large = Share(1)
        queries = asyncio.gather(*(Querier(router).run("t", work) for _ in range(6)))
        await wait_until_async(lambda: len(holding) + len(waiting) == 6)
        admitted = len(holding)
        finish.set()
        assert (admitted, await queries) == (at_once, [True] * 6)
        assert memory.pool.free == 3 * SMALL_SAMPLES

    asyncio.run(main())


@pytest.mark.parametrize("samples", [1, SMALL_SAMPLES + 1])
def test_the_running_and_waiting_queries_of_one_tenant_do_not_block_another(samples):
    started, finish = [], threading.Event()

    def greedy(source):
        started.append(source)
        source.reserve(SMALL_SAMPLES)
        source.reserve(SMALL_SAMPLES)
        return finish.wait(DEADLINE_S)

    async def main():
        querier = Querier((await MemoryStore().create("a", "b")).router, most=12)
        queries = asyncio.gather(*(querier.run("a", greedy) for _ in range(12)), return_exceptions=True)
        await wait_until_async(lambda: len(started) == 9)
        await querier.run("b", lambda source: source.reserve(samples))
        finish.set()
        assert (await queries).count(True) == 9

    asyncio.run(main())


def test_an_export_encodes_within_the_memory_budget_and_holds_none_of_it_while_it_sends(monkeypatch):
    memory, encode_page, rows = QueryMemory(1000), tabular._encode, []

    def encode_reserved(page):
        assert memory.pool.free <= 1000 - 2 * len(page.times)
        return encode_page(page)

    async def send(request, answer, page):
        assert memory.pool.free == 1000
        rows.append(len(page and pa.ipc.open_stream(page).read_all()))

    async def main():
        store = await MemoryStore().create("t")
        await store.write("t", [(key("g"), int(at), 1) for at in TIMES[:480]])
        store.router.query_memory, selection = memory, Selection([[]], 0, 8 * HOUR, 300)
        backend = SimpleNamespace(querier=Querier(store.router), router=store.router)
        await tabular.export(
            SimpleNamespace(tenant="t", warnings=[], backend=backend, selection=lambda _: asyncio.sleep(0, selection))
        )

    monkeypatch.setattr(tabular, "_encode", encode_reserved)
    monkeypatch.setattr(tabular, "_send", send)
    asyncio.run(main())
    assert rows == [240, 240, 0]
