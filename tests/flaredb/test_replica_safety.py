"""A real store's replica promises only what is on its disk, and never serves or forgets data silently."""

import asyncio
import contextlib
import random
import shutil
from unittest import mock

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.flaredb import records
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.groups.group_log import GroupState, first_state
from plasmacloud.flaredb.groups.group_member import GroupMember
from plasmacloud.flaredb.groups.multi_raft import MultiRaft
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.node import region_store, store_directory
from plasmacloud.flaredb.node.peers import StoreCall, StoreLinks
from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.storage.blocks import DamagedReplica
from plasmacloud.flaredb.storage.checkpoints import RegionCheckpoint
from plasmacloud.flaredb.storage.commands import (
    OUTDATED,
    AppendSamples,
    ExpireSamples,
    FreezeRegion,
    RegisterSeries,
    Selection,
    encode,
)
from plasmacloud.flaredb.storage.samples import make_batch, pack_run
from plasmacloud.raft.codec import encode_message
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft_storage.entry import EntryKind, HardState
from plasmacloud.raft_storage.entry_codec import make_entry
from support.memory_store import MemoryClient, asynchronous
from support.wait import DEADLINE_S, wait_until_async

OWN, LEADER = 1, 2
EVERYTHING = Selection([[]], 0, 9, 10**6)


@pytest.fixture(autouse=True)
def _settings(monkeypatch):
    monkeypatch.setattr(store_directory, "_SEGMENT_BYTES", 4096)
    monkeypatch.setattr(region_store, "COMMIT_S", DEADLINE_S)


def placed_on(*members, **fields):
    region = records.Region(id=1, first=0, end=1 << 16, founders=members, members=members, **fields)
    return f"{records.TENANTS}t", msgspec.json.encode(records.Tenant(name="t", regions=(region,)))


@contextlib.asynccontextmanager
async def running(path, *members):
    """Run a store with one replica of a region. The only member of a region is also elected."""
    client, directory = MemoryClient(), StoreDirectory(path, 1)
    await client.put(*placed_on(OWN, *members))
    async with client.mirror([records.PREFIX]) as mirror:
        store = RegionStore(directory, StoreLinks(OWN, mirror, b"", None))
        store.client, store.maintenance = client, ReplicaMaintenance(client, store, seal_every_s=0)
        try:
            await store.maintenance.follow_placement()
            if store.replicas and not members:
                store.replicas[OWN].group.raft.campaign()
                await deliver(store)
                await wait_until_async(lambda: store.replicas[OWN].group.leads)
            yield store
        finally:
            store.fail(StorageError("the test has stopped the store"))
            directory.wal.close()


async def deliver(store, *messages):
    await store.links.answer(StoreCall.RAFT, encode([*map(encode_message, messages)]), b"")
    await asyncio.sleep(0)


async def add_series(store, name):
    keys, run = make_batch([(make_key({"__name__": name}), 1, 1.0)])
    ids = np.frombuffer(await store.propose(OWN, encode(RegisterSeries(keys, 0, (0, 1 << 16), 10))), np.int32)
    await store.propose(OWN, command := encode(AppendSamples(pack_run(run._replace(ids=ids)))))
    return command


def appending(term, index=2, **fields):
    entry = make_entry(term, index, EntryKind.COMMANDS, encode(ExpireSamples(0)))
    return Message(
        MessageType.APPEND, OWN, LEADER, term, **{"log_term": 1, "index": index - 1, "entries": [entry]} | fields
    )


@pytest.mark.parametrize("message", [appending(2), Message(MessageType.VOTE, OWN, LEADER, 2, log_term=1, index=1)])
@asynchronous
async def test_neither_an_answer_nor_a_checkpoint_precedes_the_sync_of_the_log(tmp_path, message):
    async with running(tmp_path, LEADER, 3) as store:
        store.links.post = mock.Mock()
        with mock.patch.object(store.wal, "append") as held:
            await deliver(store, message)
            await deliver(store, message)
        sealing = asyncio.create_task(store.maintenance.seal())
        with mock.patch("asyncio.to_thread", side_effect=AssertionError("the checkpoint is written")):
            await asyncio.sleep(0)
        assert not store.links.post.called
        store.wal.append(*held.call_args.args)
        await sealing
        await wait_until_async(lambda: store.links.post.called)
        promised = store.replicas[OWN].group.capture(0)
    async with running(tmp_path, LEADER, 3) as store:
        raft = store.replicas[OWN].group.raft
        assert (raft.term, raft.vote, raft.last_index) == ((2, 0, 2) if message.entries else (2, LEADER, 1))
        assert store.replicas[OWN].group.capture(0) == promised


@asynchronous
async def test_a_replica_without_a_quorum_neither_reads_nor_writes(tmp_path):
    async with running(tmp_path, LEADER, 3) as store:
        for request, argument in ((store.select, EVERYTHING), (store.changes, 0), (store.propose, b"command")):
            with pytest.raises(RegionUnavailable, match="no quorum"):
                await request(OWN, argument)


@asynchronous
async def test_new_series_and_the_freeze_of_a_merge_survive_checkpoints_and_a_restart(tmp_path):
    async with running(tmp_path) as store:
        for name in "ab":
            append = await add_series(store, name)
            await store.maintenance.seal()
        await store.propose(OWN, encode(FreezeRegion()))
        await store.maintenance.seal()
    async with running(tmp_path) as store:
        assert len((await store.select(OWN, EVERYTHING)).keys) == 2
        assert await store.propose(OWN, append) == OUTDATED


@asynchronous
async def test_a_write_without_a_checkpoint_stays_in_the_log_before_and_after_a_restart(tmp_path):
    for messages in ([appending(2)], []):
        async with running(tmp_path, LEADER, 3) as store:
            store.links.post = mock.Mock()
            await deliver(store, *messages)
            await wait_until_async(lambda: store.wal.durable_index)
            await ReplicaMaintenance(store.client, store, seal_every_s=float("inf")).seal()
            assert [write.member for _, write in store.directory.writes()] == [OWN]


@pytest.mark.parametrize("pattern", ["checkpoint", "*.keys", "*.newest", "*.block", "an old log"])
@asynchronous
async def test_a_damaged_replica_is_reported_and_not_created_anew(tmp_path, pattern):
    path, old_log = tmp_path / "store", tmp_path / "wal"
    StoreDirectory(path, 1).wal.close()
    shutil.copytree(path / "wal", old_log)
    async with running(path) as store:
        await add_series(store, "a")
        await store.maintenance.seal()
    for file in store.directory.of(OWN).glob(pattern):
        file.write_bytes(bytes([(data := file.read_bytes())[0] ^ 1]) + data[1:])
    if pattern == "an old log":
        shutil.rmtree(path / "wal")
        old_log.rename(path / "wal")
    async with running(path) as store:
        await store.maintenance.scrub()
        assert store.damaged == {OWN}
        with pytest.raises((RegionUnavailable, DamagedReplica)):
            await store.select(OWN, EVERYTHING)


@asynchronous
async def test_a_directory_of_another_cloud_or_without_its_log_is_refused(tmp_path):
    async with running(tmp_path):
        pass
    shutil.rmtree(tmp_path / "wal")
    for path, cloud, error in (
        (tmp_path, 2, "another cloud"),
        (tmp_path, 1, "no write-ahead log"),
        (tmp_path / "regions", 1, "neither"),
    ):
        with pytest.raises(ConfigError, match=error):
            StoreDirectory(path, cloud)


@asynchronous
async def test_a_replica_is_deleted_only_if_it_is_both_retired_and_unlisted_and_never_returns_empty(tmp_path):
    async with running(tmp_path, LEADER) as store:
        for record, exists in (
            (placed_on(LEADER), True),
            (placed_on(LEADER, leaving=(OWN,)), True),
            ((f"{records.RETIRED}{OWN}", b""), True),
            (placed_on(LEADER), False),
            (placed_on(OWN, LEADER), False),
        ):
            await store.client.put(*record)
            await store.maintenance.follow_placement()
            assert (OWN in store.replicas, store.directory.of(OWN).exists()) == (exists, exists), record


@asynchronous
async def test_a_checkpoint_that_the_log_has_reached_during_its_download_discards_no_entry(tmp_path):
    async def leader(*_, **__):
        entries = [*appending(2, 2).entries, *appending(2, 3).entries]
        asyncio.get_running_loop().call_soon(store.groups.step, [appending(2, entries=entries)])
        return encode(RegionCheckpoint(group=replace(first_state(OWN, (OWN,), 0), applied=2, applied_term=2))), b""

    async with running(tmp_path, LEADER, 3) as store:
        store.links.call, store.replicas[OWN].group.offered_by = leader, LEADER
        await store.maintenance.fetch()
        assert store.replicas[OWN].group.raft.last_index == 3


def group_with(**fields):
    groups, state = MultiRaft(0), replace(first_state(OWN, (OWN, LEADER, 3), 0), **fields)
    groups.members[OWN] = GroupMember(OWN, state, lambda *_: b"applied", random.Random(1))
    return groups, groups.members[OWN]


def test_an_adopted_checkpoint_keeps_the_own_vote_and_none_of_the_leaders_unapplied_entries():
    _, group = group_with(hard_state=HardState(5, 3, 1))
    offered = GroupState(sequence=9, applied=7, applied_term=4, hard_state=HardState(4, LEADER, 7), tail=[b"entry"])
    assert group.adopted(offered, 2) == replace(offered, sequence=2, hard_state=HardState(5, 3, 7), tail=[])


def test_a_write_that_another_leader_replaces_is_not_acknowledged_and_a_read_waits_for_its_index():
    def step(*messages):
        groups.step(messages)
        return groups.turn(durable=10**6).messages

    (groups, group), outcomes = group_with(), []
    group.raft.campaign()
    for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        step(Message(kind, OWN, LEADER, 2))
    group.propose(b"command", outcomes.append)
    step()
    assert outcomes == []
    step(appending(3, 3, log_term=2, commit=3))
    group.read(outcomes.append)
    (question,) = step()[LEADER]
    step(Message(MessageType.READ_INDEX_RESPONSE, OWN, LEADER, 3, index=4, context=question.context))
    assert outcomes == [None]
    step(appending(3, 4, log_term=3, commit=4))
    assert outcomes == [None, b""]


@pytest.mark.parametrize(
    ("fields", "settled", "drained", "changes"),
    [({"leaving": (4,)}, 1, "", True), ({"leaving": (4,)}, 0, "", False), ({}, 1, "n3", False)],
    ids=["moved", "still moving", "no other store"],
)
@asynchronous
async def test_placement_neither_ends_an_unfinished_move_nor_doubles_a_store(fields, settled, drained, changes):
    client = MemoryClient()
    await client.put(*placed_on(1, 2, 3, **fields))
    await client.put(records.DRAINED + drained)
    for number in (1, 2, 3):
        replicas = {number: records.ReplicaReport(leads=number == 1, settled=settled)}
        store = records.MetricsStore(id=number, name=f"n{number}", replicas=replicas)
        await client.put(f"{records.STORES}{number}", msgspec.json.encode(store))
    async with client.mirror([records.PREFIX]) as mirror:
        assert bool(RegionPlacement(300, random.Random(1)).decide(records.RegionMap(mirror.view), 0)) == changes


def test_a_move_neither_ends_before_the_new_replica_has_the_log_nor_is_undone_by_an_older_placement():
    def run(*reachable):
        for _ in range(40):
            group.wake()
            group.tick()
            index, term = group.raft.last_index, group.raft.term
            groups.step([Message(MessageType.APPEND_RESPONSE, OWN, each, term, index=index) for each in reachable])
            groups.turn(durable=10**6)
        return group.raft.conf.all_voters(), group.settled

    (groups, group), before, after = group_with(), frozenset({OWN, LEADER, 3}), frozenset({OWN, LEADER, 4})
    group.raft.campaign()
    for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        groups.step([Message(kind, OWN, LEADER, 2)])
        groups.turn(durable=10**6)
    group.wanted = 5, after
    assert run(LEADER, 3) == (before, 0)
    assert run(LEADER, 3, 4) == (after, 5)
    for members in (before, after):
        group.wanted = 4, members
        assert run(LEADER, 3, 4) == (after, 0)
