"""A mirror keeps a consistent in-memory copy of key prefixes, also across member failures."""

import asyncio
import random
from itertools import pairwise
from unittest.mock import Mock, patch

import pytest
from client_calls import current_member, repeat_until_known, run_with_client

from plasmacloud.client import Client, KeyValue, Mirror, Txn, delete, put
from support.store import Store
from support.wait import DEADLINE_S


def test_a_mirror_lists_keys_in_order_and_follows_changes(store: Store) -> None:
    async def work(client: Client) -> None:
        await client.txn(Txn().then(put("m1/b", "2"), put("m1/a", "1"), put("m1-other", "no")))
        async with client.mirror(["m1/"]) as mirror:
            before = mirror.view
            assert [(key, kv.value) for key, kv in before.items()] == [("m1/a", b"1"), ("m1/b", b"2")]

            done = await client.txn(Txn().then(delete("m1/a"), put("m1/aa", "3")))
            assert await mirror.reached(done.header.revision, DEADLINE_S)
            assert list(mirror.view) == ["m1/aa", "m1/b"]
            assert list(before) == ["m1/a", "m1/b"], "a view does not change under its reader"

    run_with_client(store, work)


@pytest.mark.parametrize("seed", range(5))
def test_every_view_has_the_current_keys_in_the_order_of_their_bytes(seed: int) -> None:
    chance, mirror, stored = random.Random(seed), Mirror(Mock(), [""]), dict[bytes, KeyValue | None]()
    keys = [b"a", b"a/b", b"b", b"c", b"\xff", "\N{GRINNING FACE}".encode()]
    for revision in range(1, 200):
        changes = {key: chance.choice([None, Mock(key=key)]) for key in chance.sample(keys, 2)}
        mirror._show(revision, changes)
        stored |= changes
        if chance.random() < 0.5:
            expected = [(key.decode(errors="surrogateescape"), kv) for key, kv in sorted(stored.items()) if kv]
            assert list(mirror.view.items()) == expected


def test_a_view_reuses_the_names_of_the_unchanged_keys() -> None:
    mirror = Mirror(Mock(), [""])
    mirror._show(1, {b"unchanged": Mock()})
    (name,) = mirror.view
    mirror._show(2, {b"new": Mock()})
    assert list(mirror.view)[1] is name


def test_changed_ignores_keys_outside_the_mirror(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.mirror(["m2/"]) as mirror:
            seen = mirror.revision
            await client.put("elsewhere", "")
            assert not await mirror.changed(seen, 0.2)
            await client.put("m2/key", "")
            assert await mirror.changed(seen, DEADLINE_S)
            assert "m2/key" in mirror.view

    run_with_client(store, work)


def test_a_mirror_reloads_its_keys_after_an_unexpected_error(store: Store) -> None:
    async def work(client: Client) -> None:
        await client.put("failing/deleted", "")
        with patch.object(client, "watch", side_effect=KeyError("a bug")) as watch:
            async with client.mirror(["failing/"]) as mirror:
                await client.txn(Txn().then(delete("failing/deleted"), put("failing/new", "")))
                async with asyncio.timeout(DEADLINE_S):
                    while list(mirror.view) != ["failing/new"]:
                        await mirror.changed(mirror.revision)
        assert watch.called

    run_with_client(store, work)


def test_a_failing_subscriber_gets_its_keys_again_and_hides_none_from_the_others() -> None:
    mirror, part, told = Mirror(Mock(), [""]), Mirror(Mock(), [""]), []
    mirror._show(1, {b"deleted": Mock()})
    mirror._add_part(part)
    mirror.subscribe(failing := Mock(side_effect=[None, KeyError("a bug"), None, None]))
    mirror.subscribe(told.append)
    mirror._show(2, {b"deleted": None})
    assert (told[1:], list(part.view), part.revision) == ([["deleted"]], [], 2)
    mirror._show(3, {b"next": Mock()})
    mirror._show(4, {b"last": Mock()})
    assert [call.args[0] for call in failing.call_args_list[2:]] == [["next", "deleted"], ["last"]]


def test_a_mirror_reaches_revisions_that_change_only_other_keys(store: Store) -> None:
    async def work(client: Client) -> None:
        await client.put("m3/key", "")
        async with client.mirror(["m3/"]) as mirror:
            for _ in range(3):
                elsewhere = (await client.put("elsewhere", "")).header.revision
                assert await mirror.reached(elsewhere, DEADLINE_S)
                assert mirror.revision >= elsewhere
            assert not await mirror.reached(elsewhere + 1000, 0.2)

    run_with_client(store, work)


def test_a_transaction_over_two_prefixes_is_never_seen_in_half(store: Store) -> None:
    async def work(client: Client) -> None:
        async def write() -> None:
            for number in range(100):
                await client.txn(Txn().then(put("m4/z", str(number)), put("m4/a", str(number)), put("m4/m", "")))

        async with client.mirror(["m4/z", "m4/a"]) as mirror:
            writing = asyncio.create_task(write())
            while not writing.done():
                await mirror.changed(mirror.revision, 0.1)
                assert len({kv.value for kv in mirror.view.values()}) <= 1
            assert await mirror.reached((await client.get("m4/a")).header.revision, DEADLINE_S)
            assert {key: kv.value for key, kv in mirror.view.items()} == {"m4/a": b"99", "m4/z": b"99"}

    run_with_client(store, work)


def test_a_mirror_survives_a_frozen_member_and_a_compaction(cluster: Store) -> None:
    """While its member is frozen keys come and go, and the history of that is compacted away."""

    async def work(client: Client) -> None:
        await client.txn(Txn().then(put("m5/goes", ""), put("m5/stays", "old")))
        async with Client(cluster.endpoints) as reader, reader.mirror(["m5/"]) as mirror:
            at = current_member(reader)
            async with Client([endpoint for endpoint in cluster.endpoints if endpoint != at]) as others:
                cluster.freeze(cluster.node_at(at))
                await repeat_until_known(lambda: others.delete("m5/goes"))
                last = (await repeat_until_known(lambda: others.put("m5/stays", "new"))).header.revision
                await repeat_until_known(lambda: others.compact(last))
                assert await mirror.reached(last, DEADLINE_S)
                assert {key: kv.value for key, kv in mirror.view.items()} == {"m5/stays": b"new"}
                assert mirror.age_s < 60

    run_with_client(cluster, work)


def test_mirror_revisions_increase_monotonically(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.mirror(["m6/"]) as mirror:
            revisions = [mirror.revision]
            for number in range(20):
                await client.put("m6/key", str(number))
                await client.put("elsewhere", "")
                await mirror.reached((await client.get("m6/key")).header.revision, DEADLINE_S)
                revisions.append(mirror.revision)
                assert mirror.view["m6/key"].value == str(number).encode()
        assert all(before < after for before, after in pairwise(revisions))

    run_with_client(store, work)


def test_the_age_of_a_mirror_counts_from_the_last_response(store: Store) -> None:
    async def work(client: Client) -> None:
        clock = asyncio.get_running_loop().time
        async with client.mirror(["age/"]) as mirror:
            written_at = clock()
            assert await mirror.reached((await client.put("age/key", "")).header.revision, DEADLINE_S)
            seen_at = clock()
            assert clock() - seen_at <= mirror.age_s <= clock() - written_at

    run_with_client(store, work)
