"""A disk's point-in-time view behaves alike in the server's process and behind the socket of a worker."""

import asyncio
import contextlib
import itertools
import socket
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from replica_rig import write

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.service.snapshots.upload import content_of_disk, upload_snapshot
from plasmacloud.vmc.storage.builtin.disk import moments
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.files import sharing_copy
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint
from plasmacloud.vmc.storage.builtin.processes.remote_disk import remote_moment
from plasmacloud.vmc.storage.builtin.snapshots.importing import _receive_volumes
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.images import streams
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint, open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageRefused, ReadDisk, Request
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress
from support.wait import DEADLINE_S, wait_until_async

DATA = (b"x" * CHUNK_BYTES + bytes(CHUNK_BYTES)) * 3
EXTENTS = [(chunk * CHUNK_BYTES, CHUNK_BYTES) for chunk in (0, 2, 4)]


@pytest.fixture(params=["server", "worker"])
def with_source(request, tmp_path):
    with contextlib.closing(PoolDirectory(tmp_path)) as directory:
        files = DiskFiles(directory, DiskMetadata(vm="web", uuid="01234567", tracked=True), {}, lambda *_: None)
    volume = files.create("", len(DATA))
    for offset, length in EXTENTS:
        assert not write(files.group, offset, b"x" * length)

    async def main(test):
        source, worker = moments.MomentSource.of(files.group.capture([""], "", 0)), SimpleNamespace(_moments={})
        with contextlib.closing(Endpoint()) as ours, contextlib.closing(Endpoint()) as theirs:
            if request.param == "worker":
                for endpoint, end in zip((ours, theirs), socket.socketpair(), strict=True):
                    await endpoint.connect(end, worker)
                worker._moments["key"] = source
                source = remote_moment(ours, "key", source.facts)
            async with contextlib.aclosing(source):
                await test(source, volume)
        assert not volume.observers
        assert not worker._moments

    yield lambda test: asyncio.run(main(test))
    files.group.close()


def test_a_moment_is_listed_in_pages_and_saved_whole(with_source, tmp_path, monkeypatch):
    monkeypatch.setattr(moments, "_PAGE_EXTENTS", 2)

    async def test(source, _volume):
        assert not source.incremental
        assert await source.extents("") == EXTENTS
        await source.save({"": tmp_path / "saved.raw"}, CopyProgress())
        assert await source.read("", 0, len(DATA)) == (tmp_path / "saved.raw").read_bytes() == DATA

    with_source(test)


def test_a_copy_that_does_not_fit_is_refused_with_its_hint(with_source, tmp_path, monkeypatch):
    def refuse(*_):
        raise ImageRefused("no space", hint="delete something")

    async def test(source, _volume):
        with pytest.raises(ImageRefused, match="no space") as refusal:
            await source.save({"": tmp_path / "saved.raw"}, CopyProgress())
        assert refusal.value.hint == "delete something"

    monkeypatch.setattr(moments, "check_space", refuse)
    with_source(test)


def test_a_cancelled_copy_closes_its_moment_and_waits_for_its_thread(with_source, tmp_path, monkeypatch):
    begun, released = threading.Event(), threading.Event()
    monkeypatch.setattr(moments, "check_space", lambda *_: (begun.set(), released.wait(DEADLINE_S)))

    async def test(source, volume):
        saving = asyncio.create_task(source.save({"": tmp_path / "saved.raw"}, CopyProgress()))
        await wait_until_async(begun.is_set)
        cancelling = asyncio.create_task(cancel_all(saving))
        await wait_until_async(lambda: not volume.observers)
        assert not saving.done()
        released.set()
        await cancelling
        assert saving.cancelled()

    with_source(test)


def test_the_listing_of_a_whole_volume_does_not_grow_with_its_contiguous_data(monkeypatch):
    monkeypatch.setattr(moments, "_PAGE_EXTENTS", 2)
    listing = [(at << 20, 1 << 20) for at in (0, 1, 2, 3, 4, 6)]
    source = moments.MomentSource.of(Mock(**{"extents.return_value": iter(listing)}))
    assert asyncio.run(source.extents("")) == [(0, 5 << 20), (6 << 20, 1 << 20)]


async def move(source, target):
    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            if isinstance(request := await (session := Session(reader, writer)).receive(Request), ReadDisk):
                await session.serve_volumes(source, live=source)
            try:
                await _receive_volumes({"": target}, request.sizes, session)
                await session.respond(Answer())
            except ImageRefused as error:
                await session.respond(Answer(problem=str(error)))

    spec = SimpleNamespace(uuid="", disk="", pool="", drive_classes={})
    async with await streams.listen(serve, "127.0.0.1", 0, None) as server:
        place = ImageEndpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        async with (
            open_volumes(place, ReadDisk(disk="web")) as disk,
            content_of_disk(disk, {"": ""}, "move", "", lambda *_: None) as content,
            upload_snapshot(place, spec, content),
        ):
            pass


def test_a_move_stores_the_checksums_of_its_source(with_source, tmp_path, monkeypatch):
    moved = tmp_path / "moved.raw"
    monkeypatch.setattr(sharing_copy, "block_crcs", None)
    with_source(lambda source, _volume: move(source, moved))
    assert (moved.read_bytes(), CrcFile(crc_path(moved)).read(0, len(DATA))) == (DATA, block_crcs(DATA))


@pytest.mark.parametrize("extent", range(len(EXTENTS)))
def test_a_move_refuses_data_that_was_damaged_on_its_way(with_source, tmp_path, monkeypatch, extent):
    async def receive_bytes(session, length):
        data = await intact(session, length)
        return b"y" + data[1:] if next(counter) == extent else data

    intact, counter = Session.receive_bytes, itertools.count()
    monkeypatch.setattr(Session, "receive_bytes", receive_bytes)
    with pytest.raises(ImageRefused, match=f"byte {EXTENTS[extent][0]} was damaged"):
        with_source(lambda source, _volume: move(source, tmp_path / "moved.raw"))
