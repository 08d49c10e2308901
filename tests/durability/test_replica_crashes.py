"""What a guest's NBD request or a replication step has confirmed survives a power cut of every replica."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock, patch

import pytest
from disk_rig import DISK, SIZE, DiskServer, first_bytes, open_files
from replica_rig import BLOCK, checksum, flip, write

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.bad_blocks import Resolution
from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Adopt
from plasmacloud.vmc.storage.builtin.replication.resync import finish
from plasmacloud.vmc.storage.builtin.scrub.bad_blocks import examine
from plasmacloud.vmc.storage.builtin.scrub.checksummer import checksum_volume
from plasmacloud.vmc.storage.builtin.scrub.disk_scrub import scrub_volume
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES


@pytest.mark.parametrize("mode", ["flush", "fua", "write-through"])
def test_a_durable_write_survives_on_the_primary_and_on_both_secondaries(crashes, mode):
    async def record():
        async with (
            DiskServer(crashes.root / "a", shared=mode == "write-through") as primary,
            DiskServer(crashes.root / "b") as second,
            DiskServer(crashes.root / "c") as third,
        ):
            await primary.serve()
            await primary.replicate_to(second)
            await second.wait_for_checkpoint_of(primary)
            await primary.replicate_to(third, epoch=2)
            for secondary in (second, third):
                await secondary.wait_for_checkpoint_of(primary)
            async with primary.client() as guest:
                with crashes.recording("...."):
                    for letter in "ab":
                        await guest.write(0, letter.encode(), fua=mode == "fua")
                        if mode == "flush":
                            await guest.flush()
                        crashes.acknowledge(f"{letter}...")
        return primary.path, second.path, third.path

    paths = asyncio.run(record())
    crashes.verify(lambda: set(map(first_bytes, paths)), accepts=lambda allowed, found: found <= {*allowed})


def test_a_new_secondary_counts_as_complete_only_when_its_data_is_durable(crashes, tmp_path, monkeypatch):
    async def record():
        async with DiskServer(tmp_path / "a") as primary, DiskServer(crashes.root) as secondary:

            def write_and_finish(*arguments):
                """Write after the flush that follows the copy."""
                write(primary.files.group, CHUNK_BYTES, b"b")
                finish(*arguments)

            monkeypatch.setattr("plasmacloud.vmc.storage.builtin.replication.mirrors.finish", write_and_finish)
            await primary.serve()
            async with primary.client() as guest:
                await guest.write(0, b"a")
            with crashes.recording():
                await primary.replicate_to(secondary)
                crashes.acknowledge("ab..")
            await secondary.wait_for_checkpoint_of(primary)

    def recover():
        files = open_files(crashes.root)
        return first_bytes(files.group.volumes[""].path) if files.sizes and not files.metadata.partial else None

    asyncio.run(record())
    crashes.verify(recover)


@pytest.mark.parametrize("event", ["primary stops", "secondary stops", "secondary takes over"])
def test_the_metadata_says_that_nothing_is_unflushed_only_when_that_is_true(crashes, event):
    async def record():
        async with DiskServer(crashes.root / "primary") as primary, DiskServer(crashes.root / "secondary") as secondary:
            await primary.serve()
            await primary.replicate_to(secondary)
            await secondary.wait_for_checkpoint_of(primary)
            server = primary if event == "primary stops" else secondary
            with crashes.recording("may have lost writes"):
                async with primary.client() as guest:
                    await guest.write(0, b"a")
                await (server.disk.stop() if "stops" in event else server.do(Adopt(frozenset({1}), 2)))
                crashes.acknowledge("a...")
        return server

    def recover():
        metadata = open_files(crashes.root / server.name).metadata
        return "may have lost writes" if metadata.unflushed or metadata.boot_id else first_bytes(server.path)

    server = asyncio.run(record())
    crashes.verify(recover)


def test_a_server_that_stops_also_syncs_the_writes_of_its_killed_predecessor(crashes):
    async def start_and_stop():
        async with DiskServer(crashes.root) as server:
            await server.disk.stop()
            assert not server.files.metadata.unflushed

    files = open_files(crashes.root)
    volume = files.create("", SIZE)
    files.write_metadata(unflushed=(boot_id(), 1))
    with crashes.recording("...."):
        volume.write(0, 1, b"a")
        asyncio.run(start_and_stop())
        crashes.acknowledge("a...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_a_secondary_that_stops_also_syncs_the_writes_of_its_killed_predecessor(crashes):
    async def start_and_stop():
        async with DiskServer(crashes.root):
            pass

    files = open_files(crashes.root)
    volume = files.create("", SIZE)
    files.write_metadata(boot_id=boot_id(), copied=True)
    with crashes.recording("...."):
        volume.write(0, 1, b"a")
        asyncio.run(start_and_stop())
        crashes.acknowledge("a...")
    crashes.verify(lambda: first_bytes(volume.path))


def test_a_record_that_is_saved_on_a_full_drive_is_whole_and_durable(crashes):
    def record(epoch):
        return Copies(vm="web", uuid="01234567", pool="default", epoch=epoch, server="a")

    directory = open_files(crashes.root).directory
    directory.write_record(DISK, record(1))
    full = patch.object(directory, "write_beside", side_effect=OSError(errno.ENOSPC, "full"))
    with full, crashes.recording(1):
        for epoch in (2, 3):
            directory.write_record(DISK, record(epoch))
            crashes.acknowledge(epoch)
    crashes.verify(lambda: directory.read_beside(DISK, ".history", Copies).epoch)


def test_a_crash_in_the_swap_with_the_spare_does_not_make_the_next_save_overwrite_the_record(tmp_path):
    directory = open_files(tmp_path).directory
    directory.write_record(DISK, record := Copies(vm="web", uuid="01234567", pool="default", epoch=1, server="a"))
    saved = directory.path(DISK).with_suffix(".history")
    saved.with_suffix(".history.new").hardlink_to(saved)
    inode = saved.stat().st_ino
    directory.write_record(DISK, record)
    assert saved.stat().st_ino != inode


def test_the_zeros_that_an_operator_writes_over_a_bad_block_survive(crashes):
    async def record():
        async with DiskServer(crashes.root) as server:
            await server.serve()
            volume = server.files.group.volumes[""]
            write(server.files.group, 0, b"a")
            checksum(volume)
            flip(server.path, 1)
            volume.read_blocks(0, BLOCK)
            with crashes.recording("a..."):
                report, _ = await examine(
                    server.disk, Mock(complete=(), synced=(), awaited=()), Resolution(action="zero")
                )
                assert report.resolved == 1
                crashes.acknowledge("....")
        return server.path

    path = asyncio.run(record())
    crashes.verify(lambda: first_bytes(path))


def test_a_crashed_primary_reads_for_no_backup_scrub_or_checksum_before_its_secondary_is_linked(tmp_path):
    files = open_files(tmp_path)
    files.create("", SIZE)
    files.group.checkpoint()
    files.write_metadata(shared=True)
    write(files.group, 0, b"a")
    flip(files.group.volumes[""].path, 0)

    async def restart():
        async with DiskServer(tmp_path) as server:
            server.disk.pool = Mock(term_of=AsyncMock(return_value=1))
            with pytest.raises(PlasmaError, match="is not served by this server now"):
                (await server.disk.capture()).record()
            with pytest.raises(OSError, match="have not been compared"):
                await anext(scrub_volume(server.disk, ScrubSubject("disk", DISK), 0))
            assert not list(checksum_volume(server.files.group.volumes[""], server.disk))
            server.files.write_metadata(shared=False)
            (await server.disk.capture()).close()
            assert list(checksum_volume(server.files.group.volumes[""], server.disk))

    asyncio.run(restart())
