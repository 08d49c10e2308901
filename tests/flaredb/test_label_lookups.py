"""Look-ups of label names and values, whose work follows the answer and not the number of series."""

import asyncio
import threading
import time
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request
from memory_flaredb import MemoryStore
from promql_script import empty_region, write

from plasmacloud.base.address import Address
from plasmacloud.common.http_api.access import Access
from plasmacloud.flaredb.api import queries
from plasmacloud.flaredb.api.gateway import MetricsGateway
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.node.querier import Querier
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.rollups import RollupTier
from plasmacloud.flaredb.promql.syntax import parse_selectors
from plasmacloud.flaredb.rollup_keys import with_kind
from plasmacloud.flaredb.storage import series_table
from plasmacloud.flaredb.storage.commands import DeleteSamples, ExpireSamples, Selection, encode
from plasmacloud.flaredb.storage.samples import FOREVER
from support.memory_store import asynchronous

NOW_MS = int(time.time()) * 1000
ENDED = make_key({"__name__": "m0", "job": "ended", "pod": "p"})


def region_with(series):
    region = empty_region()
    labels = ({"__name__": f"m{n % 2}", "job": f"j{n % 4}", "instance": str(n)} for n in range(series))
    write(region, [(ENDED, 10, 1.0), *((make_key(each), 100, 1.0) for each in labels)])
    return region


def look_up(source, label=None, match=None, start=0, end=FOREVER):
    """Call the route for a label's values or, without a label, for the names."""

    async def selection(most, keys_only):
        return Selection(parse_selectors([match]) if match else [[]], start, end, most, keys_only)

    request = SimpleNamespace(
        http=SimpleNamespace(path=f"/api/v1/label/{label}/values"),
        backend=SimpleNamespace(querier=SimpleNamespace(run=lambda _, work, **__: asyncio.sleep(0, work(source)))),
        tenant="t",
        selection=selection,
        limit=lambda: None,
        success=lambda data: data,
    )
    return asyncio.run((queries.label_values if label else queries.label_names)(request))


@pytest.mark.parametrize(
    ("asked", "answer", "keys"),
    [
        ({}, ["__name__", "instance", "job", "pod"], 2),
        ({"start": 50}, ["__name__", "instance", "job"], 1),
        ({"end": 50}, ["__name__", "job", "pod"], 1),
        ({"match": "m1"}, ["__name__", "instance", "job"], 1),
        ({"label": "job"}, ["ended", "j0", "j1", "j2", "j3"], 5),
        ({"label": "job", "match": "m0", "start": 50}, ["j0", "j2"], 2),
        ({"label": "job", "match": '{instance="1"}'}, ["j1"], 1),
        ({"label": "job", "start": 20, "end": 50}, [], 0),
        ({"label": "absent"}, [], 1),
    ],
)
@pytest.mark.parametrize("series", [20, 200])
def test_a_look_up_transfers_one_key_for_each_answer(series, asked, answer, keys):
    view, returned = region_with(series).view(), []

    def select(selection):
        returned.extend((found := view.select(selection)).keys)
        return found

    assert (look_up(SampleSource(select), **asked), len(returned)) == (answer, keys)


@pytest.mark.parametrize("series", [20, 200])
def test_only_new_keys_are_parsed_after_writes_and_an_expiry(series, monkeypatch):
    region, parsed, values_of = region_with(series), [], series_table._values_of

    def both():
        source = SampleSource(region.view().select)
        return look_up(source), look_up(source, "job")

    both()
    monkeypatch.setattr(series_table, "_values_of", lambda name, keys: parsed.extend(keys) or values_of(name, keys))
    region.apply(2, encode(ExpireSamples(50)))
    write(region, [(new := make_key({"__name__": "m0", "job": "new", "zone": "z"}), 100, 1.0)], 3)
    assert both() == (["__name__", "instance", "job", "zone"], ["j0", "j1", "j2", "j3", "new"])
    assert parsed == [new, new]


def test_values_of_removed_series_do_not_pile_up():
    region = empty_region()
    for step in range(1, 50):
        write(region, [(make_key({"__name__": "m", "pod": f"{step}-{n}"}), step, 1.0) for n in range(2)], 2 * step)
        region.apply(2 * step + 1, encode(ExpireSamples(step - 2)))
        assert len(look_up(SampleSource(region.view().select), "pod")) == 2 * min(step, 3)
    assert len(region.series.columns.codes("pod", 0)[1]) <= 13


def test_a_value_outlives_the_deletion_of_its_latest_series():
    region = region_with(8)
    latest = [make_key({"__name__": "m1", "job": job, "instance": n}) for job, n in (("j3", "7"), ("j1", "5"))]
    latest.append(make_key({"__name__": "m1", "job": "j1", "instance": "1"}))
    region.apply(2, encode(DeleteSamples(latest, 90, 110)))
    assert look_up(SampleSource(region.view().select), "job", "m1") == ["j3"]


def test_rollups_and_replicas_show_the_labels_of_their_series():
    rolled = empty_region()
    keys = [make_key({"__name__": "m", "rollup": own, "__replica__": own}) for own in "ab"]
    write(rolled, [(with_kind(key, kind), 10, 1.0) for key in keys for kind in ("last", "min")])
    tier = RollupTier(10, 0, rolled.view().select)
    source = SampleSource(empty_region().view().select, ["__replica__"], 100, [tier])
    assert look_up(source) == ["__name__", "rollup"]
    assert look_up(source, "rollup") == look_up(source, "__replica__") == ["a", "b"]


async def store_with(pods):
    store = await MemoryStore().create("t", epoch=1)
    await store.write("t", [(make_key({"__name__": "m", "pod": f"{n:03}"}), NOW_MS, 1.0) for n in range(pods)])
    return store


async def get(store, path):
    backend = SimpleNamespace(router=store.router, querier=Querier(store.router))
    gateway = MetricsGateway(backend, Access(Address("127.0.0.1", 1), "secret", None), None, bytes)
    headers = {"X-Scope-OrgID": "t", "Authorization": "Bearer secret"}
    response = await gateway.handle(make_mocked_request("GET", f"/api/v1/{path}", headers))
    return msgspec.json.decode(response.body).get("data", response.status)


@pytest.mark.parametrize(("pods", "on_loop"), [(0, True), (200, True), (201, False)])
@asynchronous
async def test_only_a_small_answer_is_built_on_the_event_loop(pods, on_loop, monkeypatch):
    threads, limited = set(), queries._limited
    monkeypatch.setattr(queries, "_limited", lambda *them: threads.add(threading.get_ident()) or limited(*them))
    assert await get(await store_with(pods), "label/pod/values?match[]=m") == [f"{n:03}" for n in range(pods)]
    assert (threads == {threading.get_ident()}) == on_loop


@asynchronous
async def test_a_look_up_follows_a_change_of_the_tenant_that_the_store_had_not_received():
    store = await store_with(1)
    assert await get(store, "labels") == ["__name__", "pod"]
    outdated, read = store.map, threading.Event()
    await store.change("t", replica_labels=("pod",))
    store.stale_map, select = outdated, store.select

    async def noted_select(*arguments):
        found = await select(*arguments)
        read.set()
        return found

    async def refresh(_name):
        assert read.is_set(), "the look-up has waited for ChainFire"
        store.stale_map = None
        return True

    store.select, store.router.refresh = noted_select, refresh
    assert await get(store, "labels") == ["__name__"]


def test_a_store_of_the_previous_release_accepts_the_request():
    previous = msgspec.defstruct("Selection", Selection.__struct_fields__[:10], array_like=True)
    assert msgspec.msgpack.decode(encode(Selection([[]], 0, 1, 2, True, one_per="job")), type=previous).keys_only
