"""A changed byte in a checksummed file is noticed, wherever it is. It never comes back as other data."""

import contextlib
import errno
import hashlib
import os
import re

import pytest
from replica_rig import flip
from simulated_disk import Disk
from volume_files import opened

from plasmacloud.base.errors import StorageError
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.storage import blocks, checkpoints
from plasmacloud.lightningstor.data.entry_table import EntryTable
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, PieceFiles
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.vmc.storage.builtin.engine.change_log import ChangeLog
from plasmacloud.vmc.storage.builtin.files.crc_file import write_record
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, REGION_CHUNKS
from plasmacloud.vmc.storage.shared.nbd.wire import WRITE


def damaged(path, length=None):
    """Yield once for each of the first bytes of a file, while only that byte is changed."""
    original = path.read_bytes()
    assert original
    for offset in range(length or len(original)):
        flip(path, offset)
        yield
        with path.open("r+b") as file:
            file.write(original)


def test_a_damaged_metrics_block_or_checkpoint_is_refused(tmp_path):
    block = blocks.write_file(tmp_path, "block", b"samples")
    checkpoints.write_checkpoint(tmp_path, checkpoints.RegionCheckpoint(group=GroupState(sequence=1)))
    for name, read in ((block.name, block.read), ("checkpoint", checkpoints.read_checkpoint)):
        for _ in damaged(tmp_path / name):
            with pytest.raises(blocks.DamagedReplica):
                read(tmp_path)


def test_a_change_log_with_a_damaged_header_knows_no_checkpoint(tmp_path):
    opened(tmp_path)[0].checkpoint()
    for _ in damaged(tmp_path / "disk.changes", 24):
        assert opened(tmp_path)[1].checkpoints() == []
    os.removexattr(tmp_path / "disk.raw", "user.plasma.changes")  # It names the log that has replaced this one.
    assert opened(tmp_path)[1].checkpoints()


@pytest.mark.parametrize("is_closed", [True, False])
def test_no_damage_to_the_stamps_of_a_change_log_hides_a_write(tmp_path, monkeypatch, is_closed):
    monkeypatch.setattr(os, "setxattr", lambda *_: None)  # The attribute would reveal a lowered region stamp too.
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)
    (path := tmp_path / "disk.changes").with_suffix(".raw").touch()
    (data := SharedFile(path.with_suffix(".raw"))).truncate(REGION_BYTES)
    changes = ChangeLog(path, data)
    changes.record(7, changes.end_period(), 0, pinned=True)
    data.truncate(100 * REGION_BYTES)  # The tables at the end of the log must move.
    for chunk in (written := [3, 70 * REGION_CHUNKS + 5, 99 * REGION_CHUNKS]):
        changes.record(0, changes.end_period(), 2**62, pinned=False)
        changes.mark_batch([(WRITE, 0, chunk * CHUNK_BYTES, 1, None)])
    if is_closed:
        changes.close(changes.end_period(), os.fstat(data.fileno()))

    def listed():
        reopened = ChangeLog(path, data)
        assert reopened.checkpoints() == [7]
        return {chunk for region in reopened.regions_since(7) for chunk in reopened.chunks_since(7, region)}

    original = path.read_bytes()
    assert len(listed()) == (3 if is_closed else 2 + REGION_CHUNKS)
    in_use = [found.start() for found in re.finditer(b"[^\0]", original) if found.start() >= 8192]
    assert len(in_use) >= 16
    for offset in in_use:
        for at, damage in ((offset, bytes([original[offset] & original[offset] - 1])), (offset & ~511, bytes(512))):
            path.write_bytes(original[:at] + damage + original[at + len(damage) :])
            assert listed() >= {*written}
            assert len(listed()) <= 3 * REGION_CHUNKS


def test_an_unreadable_page_of_a_change_log_counts_as_written_and_is_replaced(tmp_path, monkeypatch):
    (path := tmp_path / "disk.changes").with_suffix(".raw").touch()
    (data := SharedFile(path.with_suffix(".raw"))).truncate(2 * REGION_BYTES)
    changes, pread = ChangeLog(path, data), os.pread

    def write(*chunks):
        changes.mark_batch([(WRITE, 0, chunk * CHUNK_BYTES, 1, None) for chunk in chunks])
        changes.record(0, changes.end_period(), 0, pinned=False)

    def read_with_bad_sector(descriptor, length, offset):
        if offset == 8192 + (4 << 20):
            raise OSError(errno.EIO, "bad sector")
        return pread(descriptor, length, offset)

    changes.record(7, changes.end_period(), 0, pinned=True)
    write(3, REGION_CHUNKS + 3)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", read_with_bad_sector)
        assert changes.chunks_since(7, 0) == list(range(REGION_CHUNKS))
        assert changes.chunks_since(7, 1) == [REGION_CHUNKS + 3]
        write(4)
    changes.record(8, changes.end_period(), 0, pinned=True)
    write(5)
    assert changes.chunks_since(7, 0) == list(range(REGION_CHUNKS))
    assert changes.chunks_since(8, 0) == [5]


def test_a_page_of_checksums_is_ignored_if_it_is_damaged_or_belongs_to_another_log(tmp_path):
    old = OldChecksums(tmp_path / "disk.sums", b"identity")
    write_record(SharedFile(old.path, create=True), 0, 4096, [b"identity", 0, 4096, {0: hashlib.sha256().digest()}])
    assert {len(old.data_chunks(range(1))) for _ in damaged(old.path)} == {0}
    assert not OldChecksums(old.path, b"another").data_chunks(range(1))
    assert old.data_chunks(range(1)) == {0}


def test_a_damaged_piece_of_an_object_has_no_data(tmp_path):
    with contextlib.closing(PieceFiles(tmp_path, "installation")) as files:
        data = b"x" * (SMALL_BYTES + 1)
        files.write([(b"name", piece_checksum(b"name", data), data)])
        assert files.read_named([b"name"]) == [data]
        flip(*tmp_path.glob("packs/*"), SMALL_BYTES)
        assert files.read_named([b"name"]) == [None]


def test_a_damaged_copy_of_object_metadata_counts_as_missing(tmp_path):
    with contextlib.closing(EntryTable(tmp_path)) as table:
        table.write([(b"a", 1, b"intact"), (b"b", 2, b"to be damaged")])
    flip(path := tmp_path / "catalog.db", path.read_bytes().index(b"to be damaged"))
    with contextlib.closing(EntryTable(tmp_path)) as table:
        assert table.stamps([b"a", b"b"]) == [1, 0]
        assert table.page(b"a", b"z")[0] == [(b"a", 1, b"intact")]


@pytest.mark.parametrize(("pattern", "problem"), [("chunks/*/0", "is corrupt"), ("*.backup", "checksum mismatch")])
def test_a_backup_is_not_restored_from_a_well_formed_file_of_another_backup(tmp_path, pattern, problem):
    disk = Disk(tmp_path, 1024)
    first = disk.back_up()
    disk.data.reverse()
    disk.incremental.clear()
    disk.back_up()
    own, other = sorted(tmp_path.glob(pattern))
    own.write_bytes(other.read_bytes())
    with pytest.raises(StorageError, match=problem):
        disk.restored(first)
