"""A replica that is written keeps getting serial numbers, without which an older copy of it would be trusted."""

import asyncio
import contextlib
import json
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.server import serials
from support.wait import DEADLINE_S, wait_until_async

MARKS = (("mark", 1),)


class Server:
    """The serial numbers of a server, with a mock of the store."""

    def __init__(self, directory):
        self.directory, self.disks = directory, {}
        self.client = AsyncMock(get=AsyncMock(return_value=SimpleNamespace(first=None)))
        self.serials = serials.Serials(self.client, "a", self.disks)

    def add(self, vm, **metadata):
        metadata = DiskMetadata(vm=vm, uuid="01234567", **metadata)
        disk = Disk(
            Pool(files=self.directory, stored=StoredFiles(self.directory.directory), qemu=None, changed=lambda _: None),
            metadata,
        )
        for volume in ("", "data"):
            disk.replica.files.create(volume, 4096)
        self.disks[disk.name] = disk
        return disk

    async def advance(self, disk):
        """Return the number that the store then has for a disk."""
        await self.serials.check()
        await asyncio.wait_for(self.serials.advance(), DEADLINE_S)
        return json.loads(self.client.put.await_args.args[1])[disk.name]


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr(serials, "_STAMP_S", DEADLINE_S)
    with contextlib.closing(PoolDirectory(tmp_path)) as directory:
        yield Server(directory)


def modify(disk, volume, at_s):
    os.utime(disk.volumes()[volume], (at_s, at_s))


def test_a_hung_replica_does_not_hold_up_the_numbers_of_the_others(server, monkeypatch):
    monkeypatch.setattr(serials, "_STAMP_S", 0.01, raising=False)

    async def main():
        hung, healthy = server.add("db", marks=MARKS), server.add("web", marks=MARKS)
        hung.run = AsyncMock(side_effect=never_return)
        for at_s in (1, 2):
            before = healthy.file_status().metadata.serial
            modify(healthy, "", at_s)
            await wait_until_async(lambda before=before: is_reported_above(healthy, before))
        assert hung.run.call_count == 1, "further calls would each block a thread"

    async def never_return(*_):
        await asyncio.Event().wait()

    async def is_reported_above(disk, serial):
        return await server.advance(disk) > serial

    asyncio.run(main())


def test_a_volume_from_before_a_clock_correction_does_not_hide_the_writes_to_another(server):
    async def main():
        disk = server.add("web", marks=MARKS)
        modify(disk, "data", 2**32)
        before = await server.advance(disk)
        modify(disk, "", 1)
        assert await server.advance(disk) > before

    asyncio.run(main())


def test_a_number_that_could_not_be_recorded_is_given_later_without_a_further_write(server):
    async def main():
        disk = server.add("web")
        before = await server.advance(disk)
        await disk.replica.files.update_metadata(marks=MARKS)
        assert await server.advance(disk) > before

    asyncio.run(main())
