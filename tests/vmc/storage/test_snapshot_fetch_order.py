"""A server fetches snapshots after its replicas, one at a time and newest first."""

from types import SimpleNamespace

import pytest

from plasmacloud.vmc.model.records import COPIES, SERVERS, encode_record
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, similar_files
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower

FIELDS = {"uuid": "u", "disk": "v-u", "pool": "p", "taker": "a", "servers": ("a", "b"), "holders": ("a",)}
OLD, NEW = SNAPSHOTS = [Snapshot(id=name * 16, name=name, sizes={"": 1}, **FIELDS) for name in "12"]


@pytest.mark.parametrize(("server", "in_sync", "fetched"), [("b", False, []), ("b", True, [NEW.id]), ("a", True, [])])
def test_only_the_newest_snapshot_is_fetched_and_only_after_the_resync(tmp_path, server, in_sync, fetched):
    copies = Copies(vm="v", uuid="u", pool="p", epoch=1, server="a", replica="b", in_sync=in_sync)
    view = dict.fromkeys(
        [COPIES + "v-u", SERVERS + "p/a", SERVERS + "p/b", OLD.key, NEW.key],
        SimpleNamespace(value=encode_record(copies)),
    )
    follower = SnapshotFollower(None, "p", server, SnapshotFiles(tmp_path), None, bool)
    running = {}

    def start(snapshot_id, *_):
        running.setdefault(snapshot_id, follower.in_use(snapshot_id)).__enter__()

    follower._start = start
    follower._look(view, SNAPSHOTS, {it.id: ("v-u", frozenset([""])) for it in SNAPSHOTS if server == "a"})
    assert list(running) == fetched
    assert follower.uncopied == (("v-u",) if server == "a" else ())


def test_a_snapshot_is_based_on_the_next_one_and_otherwise_on_the_live_volume(tmp_path):
    path = SnapshotFiles(tmp_path).path
    assert similar_files(path(OLD.id, "db"), SNAPSHOTS) == [path(NEW.id, "db"), tmp_path / "disks/v-u@db.raw"]
