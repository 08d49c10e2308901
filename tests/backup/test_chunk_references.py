"""The cleanup after an interrupted backup or pruning deletes no chunk that another backup may use."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.backup import pruning
from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.base.errors import StorageError

OLD, NEW = "vm-20260101T000000Z", "vm-20260102T000000Z"


@pytest.fixture
def blobs(tmp_path):
    """A destination where the old backup is still marked as unfinished, and the new one uses its first chunk."""

    async def fill():
        await references.begin(folder, OLD)
        for number in "01":
            await folder.write(f"chunks/{OLD}/{number}", b"data")
        await references.write_list(folder, NEW, [f"{OLD}/0"])

    folder = FolderBlobs(tmp_path)
    asyncio.run(fill())
    return folder


def chunks_after_cleanup(blobs, committed):
    asyncio.run(references.remove_unfinished(blobs, committed))
    return sorted(asyncio.run(blobs.names(f"chunks/{OLD}")))


def test_a_committed_backup_keeps_its_chunks_although_it_is_marked_as_unfinished(blobs):
    assert chunks_after_cleanup(blobs, [OLD, NEW]) == ["0", "1"]


def test_an_unfinished_backup_loses_only_the_chunks_that_no_other_backup_uses(blobs):
    assert chunks_after_cleanup(blobs, [NEW]) == ["0"]


def test_no_chunk_is_deleted_while_the_list_of_another_backup_is_corrupt(blobs):
    asyncio.run(blobs.write(f"refs/{NEW}", b"corrupt"))
    assert chunks_after_cleanup(blobs, [NEW]) == ["0", "1"]


def test_no_chunk_is_deleted_while_the_list_of_a_committed_backup_is_missing(blobs):
    asyncio.run(blobs.delete(f"refs/{NEW}"))
    assert chunks_after_cleanup(blobs, [NEW]) == ["0", "1"]


def test_an_interrupted_pruning_is_not_resumed_for_a_backup_that_still_exists(blobs):
    asyncio.run(blobs.write(f"{NEW}.json", b"{}"))
    for name in (OLD, NEW):
        asyncio.run(references.mark_pruned(blobs, name))
    assert asyncio.run(references.unreleased(blobs)) == [OLD]


def test_a_backup_that_cannot_be_removed_keeps_its_chunks(blobs, monkeypatch):
    monkeypatch.setattr(pruning, "find_prunable", lambda backups, *_: backups)
    place = Mock(blobs=lambda: contextlib.nullcontext(blobs), remove=AsyncMock(side_effect=StorageError("injected")))
    place.backups = AsyncMock(return_value=[SimpleNamespace(name=NEW, layout=1)])
    with pytest.raises(StorageError, match="injected"):
        asyncio.run(pruning.prune(place, "", 1))
    assert asyncio.run(blobs.read(f"chunks/{OLD}/0")) == b"data"
    assert asyncio.run(references.unreleased(blobs)) == []
