"""A snapshot's draft has one writer at a time."""

import asyncio

import pytest

from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

ID = "4dd3f1f222d1802d"


def test_a_second_writer_is_refused_and_leaves_the_draft_of_the_first_intact(tmp_path):
    files = SnapshotFiles(tmp_path)

    async def main():
        follower = SnapshotFollower(None, "default", "s1", files, None, bool)
        for data in (b"fetched", b"fetched again"):
            async with follower.writing(ID, "web-1"):
                files.path(ID, "", draft=True).write_bytes(data)
                with pytest.raises(ImageRefused, match="already being written"):
                    await follower.writing(ID, "web-1").__aenter__()
            assert files.path(ID, "").read_bytes() == data

    asyncio.run(main())
