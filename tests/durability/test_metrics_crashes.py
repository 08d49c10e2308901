"""A metrics store keeps every acknowledged sample through a power cut, in its log or in its blocks."""

import asyncio
import contextlib
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from promql_script import empty_region, write

from plasmacloud.base.errors import StorageError
from plasmacloud.flaredb.groups.group_log import first_state
from plasmacloud.flaredb.groups.group_member import ELECTION_TICKS
from plasmacloud.flaredb.labels import LabelMatcher, make_key
from plasmacloud.flaredb.node import region_store, replica_maintenance, store_directory
from plasmacloud.flaredb.node.peers import StoreCall
from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.node.store_identity import claim_directory
from plasmacloud.flaredb.storage.checkpoints import CheckpointWriter
from plasmacloud.flaredb.storage.commands import AppendSamples, ExpireSamples, RegisterSeries, Selection, encode
from plasmacloud.flaredb.storage.samples import make_batch, pack_run
from support.wait import DEADLINE_S, wait_until_async

MEMBER = 1
SERIES = make_key({"__name__": "up"})


@pytest.fixture(autouse=True)
def _settings(monkeypatch):
    monkeypatch.setattr(store_directory, "_SEGMENT_BYTES", 4096)
    monkeypatch.setattr(region_store, "COMMIT_S", DEADLINE_S)


@contextlib.contextmanager
def running(path):
    directory = StoreDirectory(path, 1)
    with contextlib.closing(directory.wal):
        store = RegionStore(directory, SimpleNamespace(own=MEMBER, map=SimpleNamespace(regions=list)))
        assert not store.damaged
        try:
            yield store, ReplicaMaintenance(None, store, seal_every_s=0)
        finally:
            store.fail(StorageError("the test has stopped the store"))


async def elect(store):
    """Let the only replica of the region elect itself and apply its log."""
    group = store.replicas[MEMBER].group
    for _ in range(2 * ELECTION_TICKS):
        store.groups.tick()
    store._turn()
    await wait_until_async(lambda: group.leads and group.raft.applied == group.raft.log.last_index)


async def append(store, time_ms):
    keys, run = make_batch([(SERIES, time_ms, 1.0)])
    ids = np.frombuffer(await store.propose(MEMBER, encode(RegisterSeries(keys, 0, (0, 1 << 16), 10))), np.int32)
    await store.propose(MEMBER, encode(AppendSamples(pack_run(run._replace(ids=ids)))))


def recovered_times(path, *, replay=True):
    async def read():
        with running(path) as (store, _):
            if not store.replicas:
                return []
            if replay:
                await elect(store)
            found = (
                store.replicas[MEMBER]
                .data.view()
                .select(Selection([[LabelMatcher("__name__", "=", "up")]], 0, 9, 10**6))
            )
            return [int(time_ms) for _, times, _ in found.each() for time_ms in times]

    return asyncio.run(read())


def test_samples_survive_on_a_new_store_before_and_after_they_are_sealed(crashes):
    path = crashes.root / "metrics" / "store"

    async def record():
        claim_directory(path, None)
        with running(path) as (store, maintenance):
            await maintenance._create(MEMBER, SimpleNamespace(founders=(MEMBER,)))
            await elect(store)
            for count in (1, 2):
                await append(store, count - 1)
                crashes.acknowledge(list(range(count)))
                await maintenance.seal()
            assert store.replicas[MEMBER].saved.blocks

    with crashes.recording([]):
        asyncio.run(record())
    crashes.verify(lambda: recovered_times(path))


def test_compactions_are_planned_only_after_a_change(tmp_path, monkeypatch):
    async def main():
        with running(tmp_path) as (store, maintenance):
            await maintenance._create(MEMBER, SimpleNamespace(founders=(MEMBER,)))
            await elect(store)
            await append(store, 1)
            await maintenance.seal()
            idle = ReplicaMaintenance(None, store, seal_every_s=3600)
            await idle.seal()
            with monkeypatch.context() as patch:
                patch.setattr(replica_maintenance, "due_blocks", None)
                await idle.seal()
            assert store.replicas[MEMBER].saved.blocks
            await store.propose(MEMBER, encode(ExpireSamples(5)))
            await idle.seal()
            assert not store.replicas[MEMBER].saved.blocks

    asyncio.run(main())


def test_a_replica_that_a_restarted_store_has_hosted_is_never_created_again(crashes):
    def hosted(*new):
        directory = StoreDirectory(crashes.root / "store", 1)
        directory.wal.close()
        for member in new:
            directory.note(member, has=True)
        return directory.label.members

    with crashes.recording({}):
        crashes.acknowledge(hosted(MEMBER))
    crashes.verify(hosted)
    with crashes.recording(hosted()):
        crashes.acknowledge(hosted(2))
    crashes.verify_restarts(hosted)


@pytest.fixture
def fetch_checkpoint(crashes, tmp_path):
    """Return a function that rebuilds a replica from a leader whose files pass through ``transfer``."""
    write(region := empty_region(), [(SERIES, 5, 1.0)])
    state = msgspec.structs.replace(first_state(MEMBER, (MEMBER,), 0), applied=7, applied_term=3)
    offered = CheckpointWriter(region, state, None).write(tmp_path)

    async def fetch(transfer):
        async def leader(_store, call, request, **_):
            if call is StoreCall.CHECKPOINT:
                return encode(offered), b""
            return b"", transfer((tmp_path / msgspec.msgpack.decode(request)[1]).read_bytes())

        with running(crashes.root) as (store, maintenance):
            await maintenance._create(MEMBER, SimpleNamespace(founders=(MEMBER,)))
            store.links.call, store.replicas[MEMBER].group.offered_by = leader, 2
            with crashes.recording([]):
                await maintenance.fetch()
                crashes.acknowledge([5])

    return lambda transfer: asyncio.run(fetch(transfer))


def test_a_checkpoint_from_the_leader_survives_once_the_replica_has_used_it(crashes, fetch_checkpoint):
    fetch_checkpoint(bytes)
    crashes.verify(lambda: recovered_times(crashes.root))
    crashes.verify_restarts(lambda: recovered_times(crashes.root, replay=False))


def test_a_file_that_is_damaged_in_transit_is_not_stored(crashes, fetch_checkpoint):
    fetch_checkpoint(lambda data: data[::-1])
    assert [path.name for path in crashes.root.glob("regions/*/*")] == ["checkpoint"]


@pytest.mark.parametrize("name", ["unsynced", "missing/store"])
def test_a_store_survives_in_a_directory_that_is_missing_or_that_another_process_has_just_created(crashes, name):
    with crashes.recording(False):
        (crashes.root / "unsynced").mkdir()
        StoreDirectory(crashes.root / name, 1).wal.close()
        crashes.acknowledge(True)
    crashes.verify((crashes.root / name / "store.json").exists)
