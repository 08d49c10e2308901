"""The store's state, its snapshots and its small files survive a power cut."""

import contextlib

import pytest

from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.incoming_snapshot import COMPLETE, IncomingFile
from plasmacloud.raft_storage.small_files import read_durably, write_file
from plasmacloud.raft_storage.snapshot import verify, write_snapshot
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_format import LogMark


def opened(directory):
    return contextlib.closing(StateStore.open(directory / "state", map_bytes=1 << 20))


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path) as store:
        store.commit([(b"key", bytes(range(256)) * 8)], [], {})
        yield store


def take_snapshot(store, path, index):
    return write_snapshot(store, path, cluster_id=1, describe=lambda _: LogMark(index, 1, b""))


def test_lmdb_is_told_to_sync_every_commit(store):
    """The harness cannot see these syncs, and relies on them."""
    flags = store._env.flags()
    assert (flags["sync"], flags["metasync"], flags["map_async"]) == (True, True, False)


def test_commits_survive_before_and_after_a_defragmentation(crashes):
    with crashes.recording(0), opened(crashes.root) as store:
        store.commit([(b"a", b"1")], [], {})
        crashes.acknowledge(1)
        store.defragment()
        store.commit([(b"b", b"2")], [], {})
        crashes.acknowledge(2)

    def count():
        with opened(crashes.root) as store:
            return store.count()

    crashes.verify(count)


def test_a_snapshot_replaces_the_old_one_atomically(crashes, store):
    path = crashes.root / "snapshot"
    with crashes.recording(take_snapshot(store, path, 1)):
        crashes.acknowledge(take_snapshot(store, path, 2))

    def recover():
        found = verify(path)
        assert take_snapshot(store, path, 3).index == 3  # No leftover is in the way.
        return found

    crashes.verify(recover)


def test_a_received_snapshot_is_complete_or_can_be_resumed(crashes, store, tmp_path):
    abandoned, wanted = (take_snapshot(store, tmp_path / str(index), index) for index in (1, 2))

    def receive(*infos):
        with contextlib.closing(IncomingFile.open(crashes.root)) as incoming:
            for info in infos:
                data = (tmp_path / str(info.index)).read_bytes()
                incoming.write(data[incoming.begin(info.sha256, info.size_bytes) :])
            assert incoming.finish()[1] == wanted

    with crashes.recording():
        receive(abandoned, wanted)
        crashes.acknowledge(wanted)
    crashes.verify(lambda: verify(crashes.root / COMPLETE) if (crashes.root / COMPLETE).exists() else receive(wanted))


def test_a_small_file_survives_once_it_was_written_or_read(crashes):
    (path := crashes.root / "member.json").write_bytes(b"old")
    with crashes.recording(b"old"):
        write_file(path, b"new", disk=OsDisk(), temporary="member.tmp")
        crashes.acknowledge(b"new")
    crashes.verify(path.read_bytes)
    crashes.verify_restarts(lambda: read_durably(path, disk=OsDisk()))
