"""Snapshots and images keep their checksums through copies, interruptions and the conversion of an old pool."""

import asyncio
import contextlib
import errno
import itertools
import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest
from replica_rig import BLOCK, DATA, BadSectors, flip, write_old_digests
from volume_files import SIZE

from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.images.server import ImageRequestHandler
from plasmacloud.vmc.storage.builtin.integrity import stored_file
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.scrub import checksummer
from plasmacloud.vmc.storage.builtin.scrub.walks import walk_file
from plasmacloud.vmc.storage.builtin.snapshots.follower import SnapshotFollower
from plasmacloud.vmc.storage.shared.block_crcs import bad_blocks, block_crcs
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, RUN_CHUNKS
from plasmacloud.vmc.storage.shared.images import pipeline
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.image_files import new_image
from plasmacloud.vmc.storage.shared.images.protocol import BadBlock, ImageRefused, ReadImage, ReadSnapshot
from plasmacloud.vmc.storage.shared.images.session import Session
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, FileSource
from support.virtual_time import in_virtual_time, running

ID = "0" * 16
OFFSETS = 0, 20 << 20, 3 * REGION_BYTES


def snapshot(directory, offsets=(0,), *, is_old=False):
    (path := SnapshotFiles(directory).path(ID, "")).parent.mkdir(parents=True)
    copy = SharingCopy(path, offsets[-1] + SIZE)
    for offset in offsets:
        copy.write(offset + 700, DATA[700:])  # An upload need not be aligned.
        copy.write(offset, DATA[:700])
    copy.finish()
    if is_old:
        crc_path(path).unlink()
        write_old_digests(path, b"snapshot", size_bytes=path.stat().st_size)
    return path


@pytest.fixture
def with_peer(tmp_path, monkeypatch):
    """The files in ``a``, whose server can ask that of ``b``."""
    monkeypatch.setattr(stored_file, "ask_option", lambda *call: StoredFiles(tmp_path / "b").respond(call[3]))
    return StoredFiles(tmp_path / "a", peers=lambda: ["127.0.0.1:1"])


def test_two_damaged_copies_of_a_chunk_repair_each_other_and_a_damaged_checksum_too(tmp_path, with_peer):
    flip(path := snapshot(tmp_path / "a"), 0)
    flip(snapshot(tmp_path / "b"), BLOCK)
    for offset in (9, crc_path(path).stat().st_size - 1):  # One is in a header.
        flip(crc_path(path), offset)
    assert with_peer.read(path, 0, SIZE) == StoredFiles(tmp_path / "a").read(path, 0, SIZE) == DATA


def test_a_scrub_reports_verified_copies_that_differ_and_overwrites_neither(tmp_path, with_peer):
    path = snapshot(tmp_path / "a")
    SharingCopy(snapshot(tmp_path / "b"), SIZE, resumes=True).write(0, b"other")
    with with_peer.open(path) as file:
        file.scrub(range(2))
    assert [list(each.unrepaired) for each in with_peer.damage.values()] == [[0]]
    assert path.read_bytes() == DATA


@pytest.mark.parametrize(("bad_chunks", "reads"), [([], 3), ([17], 3 + RUN_CHUNKS), ([32], 4)])
def test_a_scrub_reads_long_runs_and_single_chunks_only_around_damage(tmp_path, bad_chunks, reads):
    (path := SnapshotFiles(tmp_path).path(ID, "")).parent.mkdir(parents=True)
    copy = SharingCopy(path, size_bytes := 2 * RUN_CHUNKS * CHUNK_BYTES + BLOCK)
    copy.write(0, os.urandom(size_bytes))
    copy.finish()
    for chunk in bad_chunks:
        flip(path, chunk * CHUNK_BYTES)
    with (
        (stored := StoredFiles(tmp_path)).open(path) as file,
        patch.object(stored_file, "read_uncached", wraps=stored_file.read_uncached) as read,
    ):
        file.scrub(range(2 * RUN_CHUNKS + 1))
    assert read.call_count == reads
    assert [chunk for each in stored.damage.values() for chunk in each.unrepaired] == bad_chunks


def test_a_peer_that_has_timed_out_rests_during_comparisons_but_is_asked_for_a_repair(tmp_path, with_peer, monkeypatch):
    path, ask, now = snapshot(tmp_path / "a"), stored_file.ask_option, [0.0]
    snapshot(tmp_path / "b")

    def hang_once(*arguments):
        if not now[0]:
            now[0] = 30.0
            raise TimeoutError
        return ask(*arguments)

    monkeypatch.setattr(stored_file, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(stored_file, "ask_option", asked := mock.Mock(side_effect=hang_once))
    with with_peer.open(path) as file:
        for now[0], count in ((0.0, 1), (60.0, 1)):
            file.scrub(range(2))
            assert asked.call_count == count
        flip(path, 0)
        file.scrub(range(2))
        assert path.read_bytes() == DATA
        now[0], before = 400.0, asked.call_count
        file.scrub(range(2))
        assert asked.call_count == before + 1


def test_the_periodic_repair_of_a_snapshot_does_not_read_a_known_bad_sector_again(tmp_path, monkeypatch):
    BadSectors(monkeypatch).add(path := snapshot(tmp_path), 0)
    flip(path, CHUNK_BYTES)
    with StoredFiles(tmp_path).open(path) as file:
        file.scrub(range(2))
        with patch.object(file, "_read_chunk", wraps=file._read_chunk) as read:
            file.repair_from({block: DATA[block * BLOCK :][:BLOCK] for block in file.find_bad_blocks()})
    assert ({call.args[0] for call in read.call_args_list}, path.read_bytes()[BLOCK:]) == ({1}, DATA[BLOCK:])


def without_checksums(directory, *, is_damaged=True, converts=False):
    crc_path(path := snapshot(directory)).unlink()
    if is_damaged:
        flip(path, 0)
    if converts:
        list((alone := StoredFiles(directory)).convert(*alone.scan()))
    return path


@pytest.mark.parametrize("converts", [True, False])
@pytest.mark.parametrize("bad", [[], [0]])
def test_a_file_that_has_lost_its_checksums_uses_those_of_another_copy(tmp_path, with_peer, converts, bad):
    path, other = without_checksums(tmp_path / "a"), snapshot(tmp_path / "b")
    for offset in bad:
        flip(other, offset + 1)
    if converts:
        list(with_peer.convert(*with_peer.scan()))
    data, crcs = with_peer.read_blocks(path, 0, SIZE)
    assert (crcs, bad_blocks(0, data, crcs)) == (block_crcs(DATA), bad)


@pytest.mark.parametrize(("derived", "original"), ["ab", "ba"])
def test_checksums_that_were_derived_from_damaged_data_lose_in_a_scrub(tmp_path, with_peer, derived, original):
    paths = {derived: without_checksums(tmp_path / derived, converts=True), original: snapshot(tmp_path / original)}
    with with_peer.open(paths["a"]) as file:
        file.scrub(range(2))
    assert StoredFiles(tmp_path / "a").read(paths["a"], 0, SIZE) == DATA
    assert not any(each.unrepaired for each in with_peer.damage.values())


@pytest.mark.parametrize("action", ["clone", "convert", "scrub", "scrub after a conversion without peers"])
def test_data_that_was_lost_together_with_its_checksums_is_restored_from_another_copy(tmp_path, with_peer, action):
    offsets = 0, 20 << 20, 3 * REGION_BYTES
    path, size_bytes = snapshot(tmp_path / "a", offsets), snapshot(tmp_path / "b", offsets).stat().st_size
    crc_path(path).unlink()
    for length in (SIZE, size_bytes):
        os.truncate(path, length)
    (subject,), alone = with_peer.scan(), StoredFiles(tmp_path / "a")
    if action == "clone":
        (clone := SnapshotFiles(tmp_path / "a").path("1" * 16, "")).parent.mkdir()
        asyncio.run(with_peer.clone(path, path := clone, size_bytes, CopyProgress()))
    elif action == "convert":
        list(with_peer.convert(subject))
    else:
        list(alone.convert(subject) if action != "scrub" else ())
        list(walk_file(with_peer, subject))
    assert [alone.read(path, offset, SIZE) == DATA for offset in offsets] == [True] * 3


def image(directory, offsets):
    (path := new_image(directory / "images", "own.raw", offsets[-1] + SIZE, "1").path).parent.mkdir(parents=True)
    copy = SharingCopy(path, offsets[-1] + SIZE)
    for offset in offsets:
        copy.write(offset, DATA)
    copy.finish()
    return path


def upgrade(directory):
    """Run the server's background conversion until it rests."""

    @in_virtual_time
    async def run():
        pool = SimpleNamespace(stored=StoredFiles(directory), checksum_limit=RateLimit(0))
        with (
            patch.object(checksummer, "in_thread", AsyncMock(side_effect=lambda call, *arguments: call(*arguments))),
        ):
            async with running(checksummer.convert_pool(pool)):
                await asyncio.sleep(60)

    run()


def lose_data(path):
    status = path.stat()
    for length in (SIZE, status.st_size):
        os.truncate(path, length)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def lost_file(directory, make=snapshot, lose=os.unlink):
    """Return a file that has lost its checksums, and all data but that at offset 0."""
    path = make(directory, OFFSETS)
    upgrade(directory)
    lose(crc_path(path))
    lose_data(path)
    return path


def has_all_data(directory, path):
    return all(StoredFiles(directory).read(path, offset, SIZE) == DATA for offset in OFFSETS)


def clone(stored, path):
    asyncio.run(stored.clone(path, path.parents[2] / "clone.raw", 0, CopyProgress()))


READERS = {
    "clone": clone,
    "extents": lambda stored, path: list(stored.extents(path)),  # An export, a fetch and a drive move begin with this.
    "read": lambda stored, path: stored.read(path, OFFSETS[1], SIZE),
    "read_blocks": lambda stored, path: stored.read_blocks(path, OFFSETS[1], SIZE),
    "convert": lambda stored, _: list(stored.convert(*stored.scan())),
    "scrub": lambda stored, _: list(walk_file(stored, *stored.scan())),
}


@pytest.mark.parametrize("make", [snapshot, image])
@pytest.mark.parametrize("reader", READERS)
def test_a_file_that_has_lost_its_checksums_is_refused_until_a_copy_with_them_answers(
    tmp_path, with_peer, make, reader
):
    path = lost_file(tmp_path / "a", make)
    upgrade(tmp_path / "a")  # A restart does not take the file for an old one.
    with pytest.raises(OSError, match="has lost its checksums") as refusal:
        READERS[reader](with_peer, path)
    assert not isinstance(refusal.value, BadBlock)  # An export would store zeros for it.
    assert not crc_path(path).exists()
    make(tmp_path / "b", OFFSETS)
    READERS[reader](with_peer, path)
    READERS["convert"](with_peer, path)
    assert has_all_data(tmp_path / "a", path)
    assert not CrcFile(crc_path(path)).header().is_derived


@pytest.mark.parametrize("size_bytes", [0, BLOCK, 32 << 20])
def test_a_truncated_checksum_file_is_a_lost_one(tmp_path, size_bytes):
    path = lost_file(tmp_path, lose=lambda crcs: os.truncate(crcs, size_bytes))
    with pytest.raises(OSError, match="has lost its checksums"):
        StoredFiles(tmp_path).read(path, OFFSETS[1], SIZE)


def test_a_truncated_snapshot_is_not_cloned(tmp_path):
    os.truncate(path := snapshot(tmp_path, OFFSETS), SIZE)
    with pytest.raises(OSError, match="is truncated"):
        clone(StoredFiles(tmp_path), path)


@pytest.mark.parametrize("reader", ["clone", "convert"])
def test_a_copy_that_stops_answering_at_any_point_leaves_no_zeros(tmp_path, with_peer, monkeypatch, reader):
    path, other = lost_file(tmp_path / "a"), StoredFiles(tmp_path / "b")
    snapshot(tmp_path / "b", OFFSETS)
    for answers in itertools.count():
        lose_data(path)
        crc_path(path).with_suffix(".converting").unlink(missing_ok=True)
        asked = itertools.count()
        monkeypatch.setattr(
            stored_file,
            "ask_option",
            lambda *call, asked=asked, most=answers: other.respond(call[3] if next(asked) < most else b""),
        )
        with contextlib.suppress(OSError):
            READERS[reader](with_peer, path)
            break
        assert answers < 100
    with (result := tmp_path / "a" / "clone.raw" if reader == "clone" else path).open("rb") as file:
        for offset in OFFSETS:  # A block that was not repaired must stay bad.
            data, crcs = os.pread(file.fileno(), SIZE, offset), CrcFile(crc_path(result)).read(offset, SIZE)
            assert crcs == block_crcs(DATA)
            assert data == DATA or bad_blocks(offset, data, crcs)


def test_copies_without_their_original_checksums_do_not_confirm_each_others_holes(tmp_path, with_peer):
    path, other = lost_file(tmp_path / "a"), lost_file(tmp_path / "b")
    for is_accepted in (False, True):
        if is_accepted:
            other.with_suffix(".accept").touch()
            upgrade(tmp_path / "b")
        with pytest.raises(OSError, match="has lost its checksums"):
            with_peer.read(path, OFFSETS[1], SIZE)


def test_the_holes_of_a_copy_that_has_lost_its_checksums_do_not_count_against_an_old_copy(tmp_path, with_peer):
    crc_path(path := snapshot(tmp_path / "a", OFFSETS)).unlink()
    upgrade(tmp_path / "a")
    lost_file(tmp_path / "b")
    READERS["scrub"](with_peer, path)
    assert has_all_data(tmp_path / "a", path)
    assert not any(each.unrepaired for each in with_peer.damage.values())


@pytest.mark.parametrize("make", [snapshot, image])
def test_the_operator_can_accept_a_file_once_as_the_error_says(tmp_path, make):
    path = make(tmp_path, OFFSETS)
    upgrade(tmp_path)
    for _ in range(2):
        crc_path(path).unlink()
        with pytest.raises(OSError, match="has lost its checksums") as refusal:
            has_all_data(tmp_path, path)
        Path(refusal.value.strerror.split()[-1]).touch()
        assert has_all_data(tmp_path, path)
        upgrade(tmp_path)
        assert CrcFile(crc_path(path)).header().is_derived


@pytest.mark.parametrize("make", [snapshot, image])
def test_a_file_that_never_had_checksums_is_whole_at_each_stage_of_the_upgrade(tmp_path, make):
    crc_path(path := make(tmp_path, OFFSETS)).unlink()
    assert has_all_data(tmp_path, path)
    StoredFiles(tmp_path).require_checksums()
    assert has_all_data(tmp_path, path)
    upgrade(tmp_path)
    assert has_all_data(tmp_path, path)
    assert crc_path(path).exists()


def test_an_old_snapshot_whose_drive_is_away_during_the_upgrade_is_whole_when_it_returns(tmp_path):
    crc_path(path := snapshot(tmp_path, OFFSETS)).unlink()
    (target := tmp_path / "drive" / "plasma-a" / "disks" / ID / path.name).parent.mkdir(parents=True)
    away = path.rename(tmp_path / "away")
    path.symlink_to(target)
    upgrade(tmp_path)
    away.rename(target)
    assert has_all_data(tmp_path, path)


def test_an_unconverted_snapshot_is_refused_only_when_it_has_lost_its_digests(tmp_path):
    path, stored = snapshot(tmp_path, is_old=True), StoredFiles(tmp_path)
    stored.require_checksums()
    assert stored.read(path, 0, SIZE) == DATA
    os.truncate(path.with_suffix(".sums"), 0)
    with pytest.raises(OSError, match="has lost its checksums"):
        stored.read(path, 0, SIZE)


def test_derived_checksums_are_not_lent_to_another_copy(tmp_path, with_peer):
    without_checksums(tmp_path / "b", converts=True)
    assert with_peer.read(without_checksums(tmp_path / "a", is_damaged=False), 0, SIZE) == DATA


def test_the_conversion_resumes_and_neither_approves_damage_nor_invents_it(tmp_path, with_peer, monkeypatch):
    offsets, stored = (0, REGION_BYTES, 2 * REGION_BYTES), StoredFiles(tmp_path / "a")
    flip(path := snapshot(tmp_path / "a", offsets, is_old=True), 0)
    (subject,), unreadable = stored.scan(), BadSectors(monkeypatch).blocks
    unreadable.add((path.stat().st_ino, offsets[2]))
    with pytest.raises(OSError, match="Input/output error"):
        list(stored.convert(subject))
    unreadable.clear()
    for steps in (1, 0):
        assert bad_blocks(0, *stored.read_blocks(path, 0, SIZE)) == list(range(0, CHUNK_BYTES, BLOCK))
        assert len(list(stored.convert(subject))) == steps
    assert sorted(each.suffix for each in path.parent.iterdir()) == [".crc", ".raw"]
    assert stored.read(path, offsets[2], SIZE) == DATA
    snapshot(tmp_path / "b", offsets, is_old=True)
    assert with_peer.read(path, 0, SIZE) == DATA


def test_a_fetch_survives_a_restart_sends_each_range_once_and_carries_a_bad_block(tmp_path, monkeypatch):
    monkeypatch.setattr(pipeline, "SYNC_BYTES", 1)
    offsets, stored, sent = (0, 1 << 30, 1 << 40), StoredFiles(tmp_path / "a"), []
    flip(path := snapshot(tmp_path / "a", offsets), 0)
    record = SimpleNamespace(
        id=ID,
        disk="web-1",
        name="one",
        holders=("a",),
        is_upload=False,
        single_use=False,
        sizes={"": path.stat().st_size},
    )
    files = SnapshotFiles(tmp_path / "b")

    def read_blocks(path, offset, length):
        sent.append(offset)
        if len(sent) == 3:
            raise OSError(errno.EIO, "injected")
        return stored.read_blocks(path, offset, length)

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            await (session := Session(reader, writer)).receive(ReadSnapshot)
            await session.serve_volumes(FileSource({"": path}, Mock(extents=stored.extents, read_blocks=read_blocks)))

    async def fetch():
        files.discard_drafts()
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            endpoint = ImageEndpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            peers = SimpleNamespace(fetch=lambda copy, among: copy(endpoint))
            await SnapshotFollower(None, "default", "b", files, peers, bool)._fetch(record)

    with pytest.raises(ImageRefused):
        asyncio.run(fetch())
    assert (files.drafts([ID]), files.drafts([])) == ([], [ID])
    asyncio.run(fetch())
    assert sent == [*offsets, offsets[-1]]
    for offset in offsets:
        data, crcs = StoredFiles(tmp_path / "b").read_blocks(files.path(ID, ""), offset, SIZE)
        assert (crcs, bad_blocks(0, data, crcs)) == (block_crcs(DATA), [] if offset else [0])


@in_virtual_time
async def test_a_server_sends_an_image_to_two_servers_at_once_and_to_any_number_of_clients():
    handler, request = (
        ImageRequestHandler(MagicMock(), None, None, None, None, None),
        ReadImage(name="a", can_wait=True),
    )
    slow = Mock(serve_volumes=lambda _: asyncio.sleep(60))
    async with running(handler.answer(request, slow)), running(handler.answer(request, slow)):
        await asyncio.sleep(1)
        with pytest.raises(ImageRefused, match="busy"):
            await handler.answer(request, AsyncMock())
        await handler.answer(ReadImage(name="a"), AsyncMock())
    await handler.answer(request, AsyncMock())
