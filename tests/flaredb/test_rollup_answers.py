"""A tenant whose samples expire into rollups answers like one that keeps them, or warns."""

import asyncio
import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from memory_flaredb import NOW_HOUR, MemoryStore

from plasmacloud.base.errors import ConfigError
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.jobs.retention import RetentionJob
from plasmacloud.flaredb.labels import MAX_LABELS, LabelMatcher, make_key
from plasmacloud.flaredb.node.deletion import delete_samples
from plasmacloud.flaredb.records import Rollup, floor_key
from plasmacloud.flaredb.rollup_state import Deletion, done_key
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import FOREVER, STALE

MINUTE, HOUR = 60_000, 3_600_000
END = 6 * HOUR
FINE, HOURLY = Rollup(2 * MINUTE, "fine"), Rollup(HOUR, "hourly")
EXACT = ["%s", "timestamp(%s)"] + [
    f"{name}_over_time(%s[RANGE])" for name in ("min", "max", "sum", "avg", "count", "first", "last", "present")
]
ESTIMATED = ["rate(%s[RANGE])", "resets(%s[RANGE])", "stddev_over_time(%s[RANGE])"]


def key(name, **labels):
    return make_key({"__name__": name, **labels})


def steady(series, value=1):
    return [(series, at, value) for at in range(1000, END, MINUTE)]


async def new_store(samples):
    store = await MemoryStore().create("t", "reference", "fine", "hourly", epoch=1)
    for name in ("t", "reference"):
        await store.write(name, samples)
    await store.change("t", rollups=(HOURLY,))
    return store


async def run_job(store, floor_ms=0, name="t"):
    await store.change(name, retention_ms=NOW_HOUR * HOUR - floor_ms)
    await RetentionJob(store, store.router, store.writer).step()
    await store.change(name, retention_ms=0)


async def delete(store, label, value, start=0, end=FOREVER):
    for name in ("t", "reference"):
        await delete_samples(store, store.router, name, Deletion([[LabelMatcher(label, "=", value)]], start, end))


def history(rng):
    """Return counters that reset, pause and end with or without a stale marker. Some are replicas of an HA pair."""
    pods = [key("pod", rollup=str(number)) for number in range(4)]
    samples = []
    for series in (*pods, key("pair", __replica__="a"), key("pair", __replica__="b")):
        at, value = rng.choice([0, MINUTE - 1, rng.randrange(HOUR)]), 0
        while at < END:
            value = rng.randrange(10) + value * (rng.random() > 0.03)
            ends = rng.random() < 0.05
            samples.append((series, at, STALE if ends and rng.random() < 0.7 else value))
            at += MINUTE * (rng.randrange(1, 70) if ends else 1)
    return samples


TIMES = st.integers(0, 18).map(lambda number: number * 20 * MINUTE)
STEPS = st.one_of(
    st.tuples(st.just("expire"), TIMES, st.sampled_from(["t", "t", "fine"])),
    st.tuples(st.just("rollups"), st.sampled_from([(HOURLY,), (FINE,), (FINE, HOURLY)])),
    st.tuples(st.just("replicas"), st.sampled_from([(), ("__replica__",)])),
    st.tuples(st.just("delete"), st.sampled_from([("rollup", "0"), ("__replica__", "a")]), TIMES, TIMES),
    st.tuples(st.just("late"), TIMES, st.sampled_from([-5.0, STALE])),
    st.tuples(st.just("import"), TIMES, TIMES),
    st.tuples(st.just("restore")),
)


@settings(max_examples=20)
@given(st.integers(0, 2**32), st.lists(STEPS, min_size=3, max_size=7))
def test_an_answer_from_rollups_equals_the_raw_answer_or_has_a_warning(seed, steps):
    async def main():
        store, floor_ms = await new_store(history(rng := random.Random(seed))), 0
        await run_job(store)
        for step in (*steps, ("expire", 4 * HOUR, "t")):
            match step:
                case "expire", at, name:
                    await run_job(store, at, name)
                    floor_ms = max(floor_ms, at * (name == "t"))
                case "rollups", rollups:
                    await store.change("t", rollups=rollups)
                case "replicas", labels:
                    for name in ("t", "reference"):
                        await store.change(name, replica_labels=labels)
                case "delete", matcher, start, length:
                    try:
                        await delete(store, *matcher, start, start + length - 1)
                    except BadData:
                        assert start // HOUR * HOUR < floor_ms
                case "import", start, length:
                    again = await store.router.select("reference", Selection([[]], start, start + length, FOREVER))
                    if again.keys:
                        await store.writer.write("t", again.as_batch())
                case ("restore",):
                    for name in ("t", "fine"):
                        await store.delete(floor_key(name))
                case "late", at, value if at > floor_ms:
                    for name in ("t", "reference"):
                        await store.write(name, [(key("pod", rollup="1"), at - 1, value)])
            for _ in range(6 if floor_ms else 0):
                query = rng.choice(EXACT + ESTIMATED) % rng.choice(["pod", 'pod{rollup!="2"}', "pair"])
                query = query.replace("RANGE", rng.choice(["10m", "1h", "1h", "3h"]))
                at = rng.randrange(1, 7) * HOUR - rng.choice([1, 1, 1, 20 * MINUTE + 1, 12_345])
                answer, warnings = await store.query("t", query, at)
                expected, _ = await store.query("reference", query, at)
                assert warnings or answer == pytest.approx(expected, rel=1e-9), (query, at)

    asyncio.run(main())


@settings(max_examples=4)
@given(st.integers(0, 2**32), st.sampled_from([FINE, HOURLY]))
def test_whole_intervals_are_exact_without_a_warning(seed, rollup):
    async def main():
        store = await new_store(samples := history(random.Random(seed)))
        await store.change("t", rollups=(rollup,))
        await run_job(store, 4 * HOUR + MINUTE)
        for at in (HOUR, 3 * HOUR, 4 * HOUR):
            for query in (each.replace("RANGE", "2h") % "pod" for each in EXACT):
                expected, _ = await store.query("reference", query, at - 1)
                assert await store.query("t", query, at) == (pytest.approx(expected, rel=1e-9), ""), query
        values = [value for series, _, value in samples if series == samples[0][0] and value is not STALE]
        counted = sum(new if new < old else new - old for old, new in pairwise(values))
        assert (await store.query("t", 'sum(increase(pod{rollup="0"}[6h]))', END))[0] == {b"": counted}

    asyncio.run(main())


def test_replaced_pods_count_once_and_an_outage_that_one_replica_saw_remains():
    async def main():
        samples = []
        for born in range(2 * MINUTE, END, 8 * MINUTE):
            samples += [(key("memory", pod=str(born)), born + n * MINUTE, 100 if n < 8 else STALE) for n in range(9)]
        for at in range(0, END, MINUTE):
            up = at % HOUR < HOUR // 2
            samples += [(key("up", __replica__=replica), at, int(up)) for replica in ("ab" if up else "b")]
        await run_job(store := await new_store(samples), END)
        assert await store.query("t", "sum(memory)", HOUR) == ({b"": 100}, "")
        assert (await store.query("t", "sum(avg_over_time(memory[5m]))", HOUR + MINUTE))[0] == {b"": 100}
        for query, value in {"avg_over_time(up[1h])": 0.5, "min_over_time(up[1h])": 0, "count(up)": 1}.items():
            answer, warnings = await store.query("t", query, HOUR)
            assert (answer, "HA pair" in warnings) == ({b"": value}, True)
        await store.router.delete("hourly", [[LabelMatcher("rollup", "=", "age")]], 0, FOREVER)
        answer, warnings = await store.query("t", "max(memory)", HOUR)
        assert (answer, "before release 0.4.0" in warnings) == ({b"": 100}, True)

    asyncio.run(main())


def test_a_series_with_reserved_labels_and_the_most_labels_is_rolled_up():
    async def main():
        series = key("sales", rollup="a", __rollup="b", **{f"l{n}": "x" for n in range(MAX_LABELS - 3)})
        await run_job(store := await new_store(steady(series)), END)
        assert await store.query("t", 'sales{rollup="a",__rollup="b"}', HOUR) == ({series: 1}, "")

    asyncio.run(main())


@pytest.mark.parametrize("by_earlier_release", [False, True])
def test_a_new_rollup_does_not_hide_the_history_and_an_interval_cannot_change(by_earlier_release):
    async def main():
        await run_job(store := await new_store(steady(key("up"))), 3 * HOUR)
        await store.change("t", rollups=(HOURLY, FINE))
        await run_job(store, END)
        for name in [name for name in store.records if "/gaps/" in name and by_earlier_release]:
            await store.delete(name)
        assert await store.query("t", "count_over_time(up[2h])", 4 * HOUR) == ({b"": 120}, "")
        assert await store.query("t", "count_over_time(up[2m])", 4 * HOUR) == ({b"": 2}, "")
        await store.put(done_key("t", Rollup(MINUTE, "fine")), str(END))
        assert (await store.query("t", "count_over_time(up[2m])", 4 * HOUR))[1]
        for rollups in ((HOURLY,), ()):
            await store.change("t", rollups=rollups)
            with pytest.raises(ConfigError, match="intervals of 60m"):
                await store.change("t", rollups=(Rollup(MINUTE, "hourly"),))

    asyncio.run(main())


@pytest.mark.parametrize("when", ["before expiry", "after expiry", "without the rollup", "during the job"])
def test_a_deleted_series_stays_deleted(when):
    async def main():
        store = await new_store(steady(key("logins", user="ann")) + steady(kept := key("logins", user="bob")))
        write = store.writer.write

        async def delete_and_write(*arguments, **options):
            store.writer.write = write
            await delete(store, "user", "ann")
            return await write(*arguments, **options)

        if when == "during the job":
            store.writer.write = delete_and_write
            await run_job(store, END)
        else:
            await run_job(store, 0 if when == "before expiry" else END)
            await store.change("t", rollups=() if when == "without the rollup" else (HOURLY,))
            await delete(store, "user", "ann")
        assert {*(await store.query("t", "logins", HOUR))[0]} <= {kept}
        await store.change("t", rollups=(HOURLY,))
        await run_job(store, END)
        with pytest.raises(BadData, match="from 0 to 3600"):
            await delete(store, "user", "bob", MINUTE, HOUR)
        assert await store.query("t", "logins", HOUR) == ({kept: 1}, "")

    asyncio.run(main())


def test_a_source_that_has_lost_samples_does_not_overwrite_their_rollups():
    async def main():
        await run_job(store := await new_store(steady(key("up"))))
        await store.router.delete("t", [[]], 0, 4 * HOUR + 30 * MINUTE)  # as after a restore
        await store.delete(done_key("t", HOURLY))
        await store.write("t", [(key("imported"), 5, 1), (key("up"), 5 * HOUR + 1000, STALE)])
        await run_job(store, END)
        assert (await store.query("t", "count_over_time(up[6h])", END))[0] == {b"": 359}

    asyncio.run(main())


@pytest.mark.parametrize("rollup_comes_first", [True, False])
def test_history_that_is_imported_into_an_expired_period_is_rolled_up(rollup_comes_first):
    async def main():
        store = await new_store(steady(key("old")))
        await run_job(store, 4 * HOUR)
        await store.change("t", rollups=(HOURLY,) if rollup_comes_first else (FINE,))
        await store.write("t", steady(key("imported"), 2) + steady(key("old"), 7)[:1])
        await run_job(store)
        assert (await store.query("t", "sum_over_time(imported[2h])", 2 * HOUR))[0] == {b"": 240}
        assert (await store.query("hourly", 'sum(old{rollup="sum"})', HOUR))[0] == {b"": 60}

    asyncio.run(main())


@pytest.mark.parametrize("lost", ["the record of the expiry", "the regions too"])
def test_a_restore_does_not_hide_the_rollups(lost):
    async def main():
        await run_job(store := await new_store(steady(key("up"))), 3 * HOUR)
        await store.delete(floor_key("t"))
        if lost == "the regions too":
            del store.regions[store.router.tenant("t").identity]
            await MemoryStore(store).write("t", steady(key("up"))[200:])
        assert await store.query("t", "count_over_time(up[6h])", END) == ({b"": 360}, "")

    asyncio.run(main())


def test_an_import_is_visible_at_once_and_completes_an_interval_that_was_summarized_halfway():
    async def main():
        await run_job(store := await new_store(steady(key("orders", shop="old"))), 4 * HOUR)
        samples = [(series := key("orders", shop="new"), minute * MINUTE, minute) for minute in range(120)]
        await store.write("t", samples[:90])
        await run_job(store)
        await store.write("t", samples[90:])
        assert await store.query("t", 'orders{shop="new"}', 100 * MINUTE) == ({series: 100}, "")
        for floor_ms in (0, END, END):
            assert await store.query("t", "sum(max_over_time(orders[2h]))", 2 * HOUR) == ({b"": 120}, "")
            await run_job(store, floor_ms)

    asyncio.run(main())


def test_other_samples_in_an_expired_interval_do_not_replace_its_rollup():
    async def main():
        await run_job(store := await new_store(steady(key("up"), 5)), END)
        await store.write("t", [(key("up"), at, 1) for at in range(100)])
        for floor_ms in (0, END, END):
            answer, warnings = await store.query("t", "max_over_time(up[1h])", HOUR)
            assert (answer, bool(warnings)) == ({b"": 5}, True)
            await run_job(store, floor_ms)

    asyncio.run(main())
