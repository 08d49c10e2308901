"""Unfinished files that a failing drive did not let a server delete are deleted once the drive works again."""

import asyncio
import shutil

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.catalog import ImageCatalog
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from support.wait import wait_until_async

DELETED, ARRIVING = "0" * 16, "1" * 16


def test_a_half_deleted_snapshot_is_removed_and_an_arriving_one_is_not(store, tmp_path, monkeypatch):
    files = SnapshotFiles(tmp_path)
    files.begin(DELETED, "web-1")
    files.publish(DELETED)
    with monkeypatch.context() as broken:
        broken.setattr(shutil, "rmtree", lambda *_, **__: None)
        files.remove(DELETED)
    assert files.drafts() == [DELETED]

    async def test():
        async with Client([store]) as client:
            follower = SnapshotFollower(client, "drafts", "s1", files, None, lambda _disk: True)
            async with follower.writing(ARRIVING, "web-1"):
                following = asyncio.create_task(follower.run())
                await wait_until_async(lambda: DELETED not in files.drafts())
                await cancel_all(following)

    asyncio.run(test())
    assert files.stored() == {ARRIVING: ("web-1", frozenset())}


def test_the_draft_of_an_image_is_removed(store, tmp_path, monkeypatch):
    async def test():
        async with Client([store]) as client:
            catalog = ImageCatalog(client, "drafts", tmp_path, None)
            with monkeypatch.context() as broken, catalog.draft("debian") as draft:
                draft.touch()
                broken.setattr(shutil, "rmtree", lambda *_, **__: None)
            assert draft.exists()
            following = asyncio.create_task(catalog.follow())
            await wait_until_async(lambda: not draft.exists())
            await cancel_all(following)

    asyncio.run(test())
