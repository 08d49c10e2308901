"""After a power cut of a backup folder, every finished backup is listed, and every listed backup can be restored."""

import asyncio

import pytest
from simulated_disk import Disk

from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.records import Backup


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_an_incremental_backup_survives_and_a_pruned_one_never_returns_without_its_chunks(crashes, has_predecessor):
    folder = Folder(crashes.root / "backups" / "web")
    disk = Disk(folder.path, 1024)
    disk.incremental.clear()
    with crashes.recording([disk.restored(disk.back_up())] if has_predecessor else []):
        disk.data.reverse()
        disk.back_up(keep=1)
        crashes.acknowledge([bytes(disk.data)])
    assert len(folder.backups()) == 1
    crashes.verify(lambda: [disk.restored(backup) for backup in folder.backups()][:1])


def test_a_full_backup_is_listed_only_while_it_has_its_data(crashes):
    folder = Folder(crashes.root / "store")
    with crashes.recording([]), folder.taking():
        name, draft = folder.draft(0)
        draft.write_bytes(b"data")
        folder.finish(backup := Backup(name=name, taken_ns=0, machine="", release="", size_bytes=4, sha256=""), draft)
        crashes.acknowledge([b"data"])
        folder.remove(backup)
        crashes.acknowledge([])
    crashes.verify(lambda: [folder.data(backup).read_bytes() for backup in folder.backups()])


def test_a_file_that_is_created_once_keeps_its_first_content(crashes):
    blobs = FolderBlobs(crashes.root)
    with crashes.recording():
        for data in (b"first", b"second"):
            asyncio.run(blobs.create("owner", data))
            crashes.acknowledge(b"first")
    crashes.verify(lambda: asyncio.run(blobs.read("owner")))


def test_a_finished_backup_is_never_marked_as_unfinished_again(crashes):
    blobs, name = FolderBlobs(crashes.root), "vm-20260101T000000Z"
    asyncio.run(references.begin(blobs, name))
    with crashes.recording([name]):
        asyncio.run(references.remove_unfinished(blobs, committed=[name]))
        crashes.acknowledge([])
    crashes.verify(lambda: asyncio.run(blobs.names("unfinished")))
