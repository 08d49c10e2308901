"""Small incremental backups: each restores exactly its own data, whatever is zeroed, pruned or fails to be stored."""

import errno

import pytest
from simulated_disk import BLOCK, Disk

from plasmacloud.backup.chunks import blobs
from plasmacloud.base.errors import StorageError


def test_a_block_that_was_zeroed_is_restored_as_zeros(tmp_path):
    disk = Disk(tmp_path, 4 * BLOCK)
    disk.back_up()
    disk.write(0.25, zeros=True)
    assert disk.restored(disk.back_up()) == disk.data


def test_pruning_keeps_a_chunk_that_only_an_older_kept_backup_shares(tmp_path):
    disk = Disk(tmp_path, BLOCK)
    disk.back_up()
    sharing, data = disk.back_up(), bytes(disk.data)
    disk.write(1)
    disk.back_up(keep=2)
    assert len(list(tmp_path.glob("*.backup"))) == 2
    assert disk.restored(sharing) == data


def test_a_backup_whose_last_chunk_cannot_be_stored_is_not_committed(tmp_path, monkeypatch):
    def refuse_chunks(path, data, write=blobs._write_file):
        if path.is_relative_to(tmp_path / "chunks"):
            raise OSError(errno.EIO, "injected")
        write(path, data)

    monkeypatch.setattr(blobs, "_write_file", refuse_chunks)
    with pytest.raises(StorageError, match="injected"):
        Disk(tmp_path, BLOCK).back_up()
    assert not list(tmp_path.glob("*.backup"))
