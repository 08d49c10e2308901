"""After a crash, a replica reads back the history and the peers that it has recorded, without a background save."""

import errno
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model.disk_history import MAX_BRANCHES, extended, includes
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.shared.disks import membership

METADATA = DiskMetadata(vm="web", uuid="01234567")
FIRST = Copies(
    vm="web",
    uuid="01234567",
    pool="default",
    epoch=5,
    server="s1",
    replica="s2",
    in_sync=True,
    size_bytes=512,
    history=(("", 0), ("a", 5)),
)


@pytest.fixture
def directory(tmp_path):
    directory = PoolDirectory(tmp_path)
    load(directory).write_history(FIRST)
    yield directory
    directory.close()


def load(directory):
    return DiskFiles(directory, directory.read_metadata().get(FIRST.disk, METADATA), {}, lambda *_: None)


def taken_over(record):
    after = membership.handed_to(record, "s2")
    return replace(after, history=extended(record.history, (f"b{after.epoch}", after.epoch)))


@pytest.mark.parametrize("restarts", [False, True])
def test_the_history_has_no_gap_after_any_number_of_terms(directory, restarts):
    files, record = load(directory), FIRST
    for _ in range(MAX_BRANCHES + 3):
        files.write_history(record := taken_over(record))
        loaded = load(directory)
        assert loaded.history[-1] == record.history[-1]
        assert [mark for mark in record.history if not includes(loaded.history, mark)] == []
        files = loaded if restarts else files


def test_a_new_peer_is_durable_before_its_resync(directory):
    load(directory).write_history(membership.with_joining(FIRST, "s3"))
    assert membership.members(load(directory).record) == {"s1", "s2", "s3"}


def test_a_takeover_writes_only_the_metadata_once_the_record_is_saved(directory, monkeypatch):
    files, record = load(directory), FIRST
    monkeypatch.setattr(directory, "write_beside", write := Mock(wraps=directory.write_beside))
    for saves in range(MAX_BRANCHES + 3):
        files.write_history(record := taken_over(record))
        assert write.call_count == saves
        files.save_record()


def test_a_full_drive_saves_every_mark_and_new_peer(directory, monkeypatch):
    files, record = load(directory), FIRST
    monkeypatch.setattr(directory, "write_beside", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    for peer in ("s3", "s4", "s5"):
        record = replace(taken_over(taken_over(record)), replica=peer)
        files.write_history(record)
        assert (load(directory).record, load(directory).history) == (record, record.history)


@pytest.mark.parametrize(("volumes", "kept"), [({}, FIRST), ({"data": 512}, None)])
def test_a_full_drive_without_a_spare_allows_takeovers_and_keeps_the_record_unless_its_volumes_are_wrong(
    directory, monkeypatch, volumes, kept
):
    files, record = load(directory), replace(taken_over(taken_over(FIRST)), volumes=volumes)
    directory.path(files.name).with_suffix(".spare").unlink()
    with monkeypatch.context() as full:
        full.setattr(directory, "write_beside", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        files.write_history(record)
    assert (load(directory).record, load(directory).history[-1]) == (kept, record.history[-1])
    files.save_record()
    assert load(directory).history == record.history
