"""Snapshots, images and the volumes that are made from them are whole or absent after a power cut."""

import asyncio
import os
import shutil
from unittest.mock import AsyncMock

import pytest
from disk_rig import DISK, open_files
from drive_rig import Server

from plasmacloud.vmc.model.snapshots import new_snapshot_id
from plasmacloud.vmc.service.snapshots import copies
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, UploadState
from plasmacloud.vmc.storage.builtin.files.upload_link import is_taken, link_upload
from plasmacloud.vmc.storage.builtin.images.fetching import fetch_volume
from plasmacloud.vmc.storage.builtin.integrity.stored_file import acceptance_path
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.snapshots.importing import _receive_volumes
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.images import pipeline, provisioning
from plasmacloud.vmc.storage.shared.images.protocol import WriteExtents
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource

DATA = b"data" * 256
SNAPSHOT = new_snapshot_id("0" * 32)


@pytest.fixture
def source(tmp_path):
    (path := tmp_path / "source.raw").write_bytes(DATA)
    return path


def read(path):
    return path.read_bytes() if path.exists() else None


def read_checked(path):
    """Return the data of a file, which must have sealed checksums if it exists."""
    if data := read(path):
        crcs = CrcFile(crc_path(path))
        assert crcs.header().closed_ns
        assert crcs.read(0, len(data)) == block_crcs(data)
    return data


async def fetch(path):
    answers = {"extents.return_value": [(0, len(DATA))], "read_blocks.return_value": (DATA, block_crcs(DATA))}
    await fetch_volume(AsyncMock(sizes={"": len(DATA)}, bytes_read=0, **answers), "", path, [], float)


async def receive(path):
    writes = [WriteExtents(volume="", extents=extents) for extents in ([(0, len(DATA))], [])]
    session = AsyncMock(**{"receive.side_effect": writes, "receive_bytes.return_value": DATA})
    await _receive_volumes({"": path}, {"": len(DATA)}, session)


@pytest.mark.parametrize(("drive", "method"), [("home", "copy"), ("a", "import"), ("home", "fetch")])
def test_a_snapshot_is_whole_from_its_publication_until_its_removal(crashes, source, drive, method):
    files = SnapshotFiles(crashes.root / "home", Server(crashes.root, drive).drives)
    remote = {"import": receive, "fetch": fetch}
    with crashes.recording([]):
        files.begin(SNAPSHOT, DISK)
        path = files.allocate(SNAPSHOT, DISK, {"": len(DATA)})[""]
        asyncio.run(
            remote[method](path)
            if method in remote
            else StoredFiles(crashes.root).clone(source, path, 0, CopyProgress())
        )
        files.publish(SNAPSHOT)
        crashes.acknowledge([(DISK, DATA)])
        files.remove(SNAPSHOT)
        crashes.acknowledge([])
    crashes.verify(lambda: [(disk, read_checked(files.path(name, ""))) for name, (disk, _) in files.stored().items()])


def test_a_snapshot_is_published_with_the_names_of_its_files(crashes):
    files = SnapshotFiles(crashes.root)
    files.begin(SNAPSHOT, DISK)
    with crashes.recording([]):
        with files.path(SNAPSHOT, "", draft=True).open("wb", buffering=0) as file:
            file.write(DATA)
            os.fdatasync(file.fileno())
        files.publish(SNAPSHOT)
        crashes.acknowledge([DATA])
    crashes.verify(lambda: [read(files.path(name, "")) for name in files.stored()])


def test_a_snapshot_that_moves_to_the_data_directory_keeps_its_checksums(crashes, source):
    server = Server(crashes.root, "a")
    files, stored = SnapshotFiles(crashes.root / "home", server.drives), StoredFiles(crashes.root / "home")
    files.begin(SNAPSHOT, DISK)
    asyncio.run(stored.clone(source, files.allocate(SNAPSHOT, DISK, {"": len(DATA)})[""], 0, CopyProgress()))
    files.publish(SNAPSHOT)
    with crashes.recording(DATA):
        server.mover("home").stored_file(path := files.path(SNAPSHOT, ""), stored)
    crashes.verify(lambda: read_checked(path))


def test_a_repair_of_a_snapshot_survives(crashes):
    (path := SnapshotFiles(crashes.root).path(SNAPSHOT, "")).parent.mkdir(parents=True)
    path.write_bytes(b"damaged")
    with crashes.recording(b"damaged"), StoredFiles(crashes.root).open(path) as file:
        file._rewrite({0: b"correct"})
        crashes.acknowledge(b"correct")
    crashes.verify(path.read_bytes)


@pytest.mark.parametrize(("image", "has_drives"), [("", False), ("linux", False), ("linux", True)])
def test_a_new_volume_has_its_content_and_its_full_size(crashes, monkeypatch, source, image, has_drives):
    monkeypatch.setattr(provisioning, "obtain_linux_image", AsyncMock(return_value=source))
    files = Server(crashes.root, "home").files if has_drives else open_files(crashes.root)

    async def make():
        async with files.making("") as target:
            await provisioning.make_disk(
                None,
                files.directory.images,
                image,
                1 << 20,
                target,
                progress=str,
                lock=-1,
                verifier=StoredFiles(crashes.root),
            )

    with crashes.recording():
        asyncio.run(make())
        crashes.acknowledge((DATA if image else b"").ljust(1 << 20, b"\0"))
    crashes.verify(lambda: read_checked(files.directory.path(DISK)))


@pytest.mark.parametrize("has_drives", [False, True])
def test_an_upload_becomes_a_volume_without_a_copy(crashes, source, has_drives):
    files = Server(crashes.root, "home").files if has_drives else open_files(crashes.root)
    snapshots, data = SnapshotFiles(files.directory.directory, files.directory.drives), DATA.ljust(1 << 20, b"\0")
    snapshots.begin(SNAPSHOT, "")
    path = snapshots.allocate(SNAPSHOT, "", {"": len(data)})[""]
    asyncio.run(StoredFiles(crashes.root).clone(source, path, len(data), CopyProgress()))
    snapshots.publish(SNAPSHOT)
    with crashes.recording():
        asyncio.run(
            Pool(
                files=files.directory, stored=StoredFiles(files.directory.directory), qemu=None, changed=str
            ).make_volume(files, "", f"snapshot:{SNAPSHOT}", 0, str)
        )
        crashes.acknowledge(data)
    upload, stored = snapshots.path(SNAPSHOT, ""), StoredFiles(files.directory.directory)
    assert files.directory.path(DISK).samefile(upload)
    assert not link_upload(upload, crashes.root / "other.raw", "other@")
    assert not stored.scan()
    with stored.open(upload) as file, pytest.raises(OSError, match="has become a disk's volume"):
        file._rewrite({0: b"stale"})

    def recover():
        volume = files.directory.path(DISK)
        assert is_taken(upload) or not volume.exists()
        return read_checked(volume)

    crashes.verify(recover)


@pytest.mark.parametrize("kind", ["raw", "qcow2"])
def test_an_exported_volume_survives(crashes, monkeypatch, source, kind):
    monkeypatch.setattr(copies, "find_qemu", object)
    monkeypatch.setattr(copies, "write_image", AsyncMock(side_effect=lambda _, raw, out, kind: shutil.copy(raw, out)))
    with crashes.recording():
        asyncio.run(copies.export_volume(FileSource({"": source}), "", crashes.root / "export", kind, lambda *_: None))
        crashes.acknowledge(DATA)
    crashes.verify(lambda: read(crashes.root / "export"))


def test_a_recorded_upload_survives_a_power_cut_and_a_restart_with_its_data(crashes, monkeypatch):
    files, name, sizes = SnapshotFiles(crashes.root), "1" * 16, {"": 2 * len(DATA)}
    session = AsyncMock(
        **{
            "receive.side_effect": [WriteExtents(extents=((0, len(DATA)),)), EOFError()],
            "receive_bytes.return_value": DATA,
        }
    )
    monkeypatch.setattr(pipeline, "SYNC_BYTES", 1)
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *args, **more: work(*args, **more)))

    def record(done_bytes):
        files.record_upload(name, UploadState("token", sizes, done_bytes))

    def restart():
        files.discard_drafts()
        return [
            files.path(it, "", draft=True).read_bytes()[: state.done_bytes] for it, state in files.uploads().items()
        ]

    files.begin(name, "")
    with crashes.recording([]):
        with pytest.raises(EOFError):
            asyncio.run(_receive_volumes(files.allocate(name, "", sizes), sizes, session, 0, record))
        crashes.acknowledge([DATA])
    crashes.verify(restart)


@pytest.mark.parametrize(("sync_bytes", "reads"), [(1, {0, 1, 2}), (1 << 20, {0, 2})])
def test_a_fetch_continues_after_a_power_cut_with_what_is_durable(crashes, monkeypatch, sync_bytes, reads):
    monkeypatch.setattr(pipeline, "SYNC_BYTES", sync_bytes)
    block, path, fetched = 4 * DATA, crashes.root / "root.raw", set()

    def resume():
        answers = {"extents.return_value": [(0, 4096), (4096, 4096)], "read_blocks.return_value": (block, b"")}
        asyncio.run(fetch_volume(source := AsyncMock(sizes={"": 8192}, bytes_read=0, **answers), "", path, [], float))
        fetched.add(source.read_blocks.call_count)
        return read_checked(path)

    with crashes.recording(2 * block):
        resume()
    crashes.verify(resume)
    assert fetched == reads


def test_a_fetch_that_starts_again_forgets_its_earlier_progress_durably(crashes, monkeypatch):
    monkeypatch.setattr(pipeline, "SYNC_BYTES", 1)
    block, path = 4 * DATA, crashes.root / "root.raw"
    extents = [(0, 4096), (4096, 4096), (8192, 4096)]
    answers = {"extents.return_value": extents, "read_blocks.return_value": (block, b"")}

    def resume():
        asyncio.run(fetch_volume(AsyncMock(sizes={"": 3 * 4096}, bytes_read=0, **answers), "", path, [], float))
        return read_checked(path)

    (earlier := SharingCopy(path, 3 * 4096)).write(0, 2 * block)
    earlier.sync(8192)
    earlier.file.truncate(8192)  # The server was killed in the middle of a `rewind`.
    with crashes.recording(3 * block):
        resume()
    crashes.verify(resume)


def test_a_power_cut_during_the_conversion_leaves_the_old_checksums_or_the_new_ones(crashes):
    (path := SnapshotFiles(crashes.root).path(SNAPSHOT, "")).parent.mkdir(parents=True)
    path.write_bytes(DATA)
    path.with_suffix(".sums").touch()
    with crashes.recording(True), StoredFiles(crashes.root).open(path) as file:
        list(file.convert())
    crashes.verify(
        lambda: read_checked(path) == DATA if crc_path(path).exists() else path.with_suffix(".sums").exists()
    )


@pytest.mark.parametrize(
    "name", [f"snapshots/{SNAPSHOT}/root.raw", "images/.stored/own.raw.1.v1/own.raw"], ids=["snapshot", "image"]
)
def test_a_power_cut_while_checksums_become_required_leaves_an_old_file_accepted(crashes, name):
    (path := crashes.root / name).parent.mkdir(parents=True)
    path.write_bytes(DATA)
    with crashes.recording("optional"):
        StoredFiles(crashes.root).require_checksums()
        crashes.acknowledge("accepted")

    def state():
        if not (crashes.root / "checksums-required").exists():
            return "optional"
        return "accepted" if acceptance_path(path).exists() else "refused"

    crashes.verify(state)
