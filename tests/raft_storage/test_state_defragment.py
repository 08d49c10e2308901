"""Defragmentation gives space back, while reads and commits continue."""

import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_errors import DiskFull


def sparse_store(path: Path) -> StateStore:
    store = StateStore.open(path)
    keys = [b"%04d" % number for number in range(500)]
    store.commit([(key, key * 2000) for key in keys], (), {"index": b"1"})
    store.commit((), keys[10:], {"index": b"2"})
    return store


def test_the_file_shrinks_while_others_read_and_write(tmp_path: Path) -> None:
    store = sparse_store(tmp_path)
    before = store.size_bytes()
    rewriting = threading.Thread(target=lambda: [store.defragment() for _ in range(10)])
    rewriting.start()
    commits = 0
    while rewriting.is_alive():
        assert all(store.get(b"0003") == b"0003" * 2000 for _ in range(50))
        commits += 1
        store.commit([(b"new %d" % commits, b"")], (), {"commits": b"%d" % commits})
    assert store.size_bytes() < before / 10
    store.close()
    (tmp_path / "defragment.tmp").write_text("left by a crash")
    store = StateStore.open(tmp_path)
    assert (store.count(), store.meta("index"), store.meta("commits")) == (10 + commits, b"2", b"%d" % commits)
    assert not (tmp_path / "defragment.tmp").exists()
    store.close()


def test_a_disk_without_space_for_the_copy_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = sparse_store(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(DiskFull, match="of free disk space"):
        store.defragment()
    store.commit([(b"still", b"works")], (), {})
    store.close()
