"""The parts of a file restore that need no appliance: names, reads of a backup's disks, streams, and the target."""

import asyncio
import contextlib
import errno
import io
import os
import random
import stat
import subprocess
import sys
import tarfile
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from simulated_disk import KEY, Disk

from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.codec import FRAME_BYTES
from plasmacloud.backup.files import appliance_image, protocol, sessions
from plasmacloud.backup.files.browser import FileBrowser
from plasmacloud.backup.files.disks import BackupDisks
from plasmacloud.backup.files.entries import PAGE_ENTRIES, Failure, FileEntry, Unreadable, split_path, to_bytes, to_text
from plasmacloud.backup.files.extraction import extract
from plasmacloud.backup.files.sessions import FileSessions, SessionKey, TooManySessions
from plasmacloud.backup.files.streams import as_content, as_records, as_tar, decode_records
from plasmacloud.backup.reading import open_chunks
from plasmacloud.base.errors import ConfigError, StorageError
from support.virtual_time import in_virtual_time

MIB = 1 << 20


@given(st.binary() | st.text(alphabet="\\x0a/é\u202e").map(str.encode))
def test_every_name_has_a_printable_form_that_leads_back_to_it(name):
    assert to_text(name).isprintable()
    assert to_bytes(to_text(name)) == name


@pytest.mark.parametrize("path", ["/data/../etc", "/data/.", r"/data/\x2e\x2e", r"/data/a\x2fb", r"/data/a\x00"])
def test_a_path_that_could_leave_its_directory_is_refused(path):
    with pytest.raises(ConfigError, match="invalid path"):
        split_path(path)


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setattr(appliance_image, "_RECIPES", ())
    with pytest.raises(ConfigError, match="needs libguestfs") as refusal:
        appliance_image.find_recipe()
    assert "libguestfs0" in refusal.value.hint


def test_the_remains_of_an_interrupted_build_are_removed_unless_it_still_runs(tmp_path):
    for name in ("image", "image.k3j9x0aa"):
        (tmp_path / name).mkdir()
    build = "import fcntl, sys; fcntl.lockf(lock := open('lock', 'a'), fcntl.LOCK_EX); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", build], cwd=tmp_path, **pipes) as running:
        running.stdout.readline()
        appliance_image._prepare(tmp_path)
        during = sorted(os.listdir(tmp_path))
        running.communicate(b"\n", timeout=60)
    appliance_image._prepare(tmp_path)
    assert (during, sorted(os.listdir(tmp_path))) == (["image", "image.k3j9x0aa", "lock"], ["image", "lock"])


def test_a_large_directory_is_fetched_page_by_page_and_a_failed_page_names_its_files():
    names, described = [b"%05d" % number for number in range(3 * PAGE_ENTRIES)], []

    async def call(request, _kind):
        if isinstance(request, protocol.Describe):
            described.append(request.names[0])
            if request.names[0] == names[PAGE_ENTRIES]:
                raise OSError(errno.EUCLEAN, "")
            return [protocol.Status(stat.S_IFREG, 0, 0, 0, 0)] * len(request.names)
        return b"\0".join([*reversed(names), names[0]])

    volumes = [protocol.Volume(name=b"root", device=b"sda", size_bytes=1, content="ext4")]
    disks = SimpleNamespace(problem="", failures=0, is_broken=False)

    async def walk():
        browser = FileBrowser(SimpleNamespace(volumes=volumes, call=call), disks, "monday")
        return [(it.name, bool(it.problem), len(described)) async for it in browser.fetch([b"root"])]

    pages = {f"root/{name.decode()}": index // PAGE_ENTRIES + 1 for index, name in enumerate(names)}
    assert asyncio.run(walk()) == [("root", False, 0), *((name, page == 2, page) for name, page in pages.items())]


@contextlib.asynccontextmanager
async def opened(disk, backup, **changes):
    async with open_chunks(disk.place, backup, KEY, disk.below) as reader:
        reader.manifest = replace(reader.manifest, **changes)
        async with contextlib.aclosing(BackupDisks(reader)) as disks:
            yield disks


def test_any_range_of_an_incremental_backup_has_the_data_of_the_disk(tmp_path):
    disk, rng = Disk(tmp_path, 9 * MIB + 512), random.Random(1)
    disk.back_up()
    disk.write(0.2)
    disk.write(0.2, zeros=True)
    backup = disk.back_up()

    async def check():
        async with opened(disk, backup) as disks:
            for offset in (*rng.sample(range(len(disk.data)), 40), 0, len(disk.data) - 1):
                length = min(rng.randrange(1, 2 * MIB), len(disk.data) - offset)
                assert await disks.read("root", offset, length) == disk.data[offset : offset + length]

    asyncio.run(check())


def test_a_small_read_fetches_one_frame_once_and_a_long_one_whole_chunks(tmp_path, monkeypatch):
    disk, sizes = Disk(tmp_path, 12 * MIB), []
    backup = disk.back_up()

    async def counted(blobs, name, span=None, read=FolderBlobs.read):
        sizes.append(len(data := await read(blobs, name, span)))
        return data

    async def check():
        async with opened(disk, backup) as disks:
            monkeypatch.setattr(FolderBlobs, "read", counted)
            await asyncio.gather(*(disks.read("root", 9 * MIB + at, 512) for at in range(0, FRAME_BYTES, 4096)))
            assert FRAME_BYTES < sum(sizes) < 2 * FRAME_BYTES
            sizes.clear()
            await disks.read("root", 10 * MIB + 4096, MIB)
            assert sum(sizes) < 2 * MIB
            sizes.clear()
            await disks.read("root", 0, 8 * MIB)
            assert sum(sizes) < 12 * MIB
            assert len(sizes) < 8 * MIB // FRAME_BYTES

    asyncio.run(check())


def test_damaged_and_lacking_ranges_fail_and_never_read_as_zeros(tmp_path):
    disk = Disk(tmp_path, 12 * MIB)
    backup = disk.back_up()
    corrupt, missing, _ = sorted(it for it in tmp_path.glob("chunks/*/*") if it.stat().st_size > MIB)
    corrupt.write_bytes(corrupt.read_bytes()[:-100] + bytes(100))
    missing.unlink()

    async def check():
        async with opened(disk, backup, bad_ranges={"": [(0, 4096)]}) as disks:
            parts = {at: await disks.read("root", at, FRAME_BYTES) for at in range(0, 12 * MIB, FRAME_BYTES)}
            assert all(part in (None, disk.data[at : at + FRAME_BYTES]) for at, part in parts.items())
            assert parts[0] is None
            assert 17 <= disks.failures == list(parts.values()).count(None) <= 18
            assert (disks.problem.startswith("the backup is damaged"), disks.is_broken) == (True, False)

    asyncio.run(check())


@pytest.mark.parametrize(("code", "is_broken"), [(errno.EIO, False), (errno.ESTALE, True)])
def test_an_error_of_the_destination_is_not_called_damage(tmp_path, monkeypatch, code, is_broken):
    backup = (disk := Disk(tmp_path, MIB)).back_up()

    async def fail(*_):
        raise StorageError("cannot read") from OSError(code, "")

    async def check():
        async with opened(disk, backup) as disks:
            with monkeypatch.context() as patch:
                patch.setattr(FolderBlobs, "read", fail)
                assert await disks.read("root", 0, 512) is None
            assert disks.problem == "the destination failed: cannot read"
            assert (disks.may_recover, disks.is_broken) == (True, is_broken)

    asyncio.run(check())


def directory(name):
    return FileEntry(name=name, kind="directory", mode=0o755)


def link(name, target):
    return FileEntry(name=name, kind="link", link=str(target))


def file(name, data=b"data", mode=0o644):
    return FileEntry(name=name, kind="file", size_bytes=len(data), mode=mode, uid=33, modified_s=1000), data


async def stream(*records):
    for record in records:
        if isinstance(record, Exception):
            raise record
        yield record


def joined(parts):
    async def join():
        return b"".join([part async for part in parts])

    return asyncio.run(join())


def extracted(target, *records):
    said = []
    return asyncio.run(extract(stream(*records), target, said.append)), said


def test_a_fetch_keeps_data_holes_and_times_but_no_setuid_bit(tmp_path):
    entry, _ = file("top/sub/tool", b"a" + bytes(MIB), mode=0o6777)
    result, said = extracted(tmp_path, directory("top"), directory("top/sub"), entry, b"a", bytes(MIB), *file("top/b"))
    assert (result.files, result.size_bytes, result.failed, said) == (2, MIB + 5, 0, [])
    tool = tmp_path / "top/sub/tool"
    assert (tool.read_bytes(), tool.stat().st_mode & 0o7777, tool.stat().st_mtime) == (b"a" + bytes(MIB), 0o755, 1000)
    assert (tmp_path / "top/b").read_bytes() == b"data"


def test_no_name_or_link_lets_a_fetch_write_outside_its_target(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    (kept := outside / "kept").write_text("kept")
    hostile = [
        *(link("top/out", outside), *file("top/out/new"), directory("top/out"), *file("top/out/new")),
        *(link("top/kept", kept), *file("top/kept")),
        *(directory("top/.."), *file("top/../new"), *file(r"top/\x2e\x2e\x2fnew"), *file(f"{outside}/new")),
        *(*file("sibling"), *file("top/" + "n" * 300), link("top/zero", r"a\x00b")),
    ]
    result, said = extracted(tmp_path / "target", directory("top"), *hostile, *file("top/good"))
    assert (result.files, result.failed, len(said)) == (1, 11, 11)
    assert (os.listdir(outside), kept.read_text(), os.listdir(tmp_path / "target")) == (["kept"], "kept", ["top"])
    assert sorted(os.listdir(tmp_path / "target/top")) == ["good", "kept", "out"]


def test_a_fetch_replaces_nothing(tmp_path):
    (tmp_path / "report").symlink_to(tmp_path / "absent")
    with pytest.raises(ConfigError, match="already exists"):
        extracted(tmp_path, *file("report"))
    assert os.listdir(tmp_path) == ["report"]


def test_a_failed_short_or_interrupted_file_is_not_left_behind(tmp_path):
    failed, short, cut = (file(f"top/{name}")[0] for name in ("failed", "short", "cut"))
    records = failed, b"da", Failure("damaged"), short, b"da", *file("top/good"), cut, b"da", StorageError("gone")
    with pytest.raises(StorageError, match="gone"):
        extracted(tmp_path, directory("top"), *records)
    assert os.listdir(tmp_path / "top") == ["good"]


def test_a_tar_archive_has_the_names_owners_and_links():
    records = directory("top"), *file(r"top/caf\xe9"), FileEntry(name="top/fifo", kind="special"), link("top/l", "/etc")
    with tarfile.open(fileobj=io.BytesIO(joined(as_tar(stream(*records))))) as archive:
        _, member, linked = archive.getmembers()
        assert (os.fsencode(member.name), member.uid, linked.linkname) == (b"top/caf\xe9", 33, "/etc")
        assert archive.extractfile(member).read() == b"data"


@pytest.mark.parametrize("encode", [as_tar, as_content])
@pytest.mark.parametrize("failure", [Failure("damaged"), FileEntry(name="top/a", kind="unknown", problem="damaged")])
def test_a_format_that_cannot_report_a_failure_ends_at_it(encode, failure):
    with pytest.raises(Unreadable, match="top/a: damaged"):
        joined(encode(stream(file("top/a")[0], b"da", failure)))


@pytest.mark.parametrize(
    "last",
    [[directory("top/sub")], file("top/a"), file("top/a", bytes(512)), [file("top/a", bytes(1024))[0], bytes(512)]],
)
@pytest.mark.parametrize("failure", [Failure("damaged"), StorageError("gone")])
def test_tar_rejects_an_archive_that_has_failed_anywhere(last, failure):
    parts = []

    async def receive():
        async for part in as_tar(stream(directory("top"), *last, failure)):
            parts.append(part)  # noqa: PERF401 - the loop ends with an error

    with pytest.raises(StorageError):
        asyncio.run(receive())
    assert subprocess.run(["tar", "-t"], input=b"".join(parts), capture_output=True, check=False, timeout=60).returncode


def test_the_records_of_a_download_end_with_the_error_of_its_source():
    sent, received = [*file("a"), Failure("damaged")], []
    data = io.BytesIO(joined(as_records(stream(*sent, StorageError("gone")))))

    async def receive():
        async for record in decode_records(lambda size: asyncio.sleep(0, data.read(size))):
            received.append(record)  # noqa: PERF401 - the loop ends with an error

    with pytest.raises(StorageError, match="gone"):
        asyncio.run(receive())
    assert received == sent


class Appliances:
    def __init__(self):
        self.sessions, self.running, self.boots, self.problem = FileSessions(), [], 0, None

    def use(self, project, backup):
        @contextlib.asynccontextmanager
        async def opener():
            self.boots += 1
            self.running.append((project, backup))
            try:
                await asyncio.sleep(30)
                if self.problem:
                    raise self.problem
                yield SimpleNamespace(is_usable=True)
            finally:
                self.running.remove((project, backup))

        return self.sessions.use(SessionKey(project, "nas", "vms/web", backup), opener)

    async def visit(self, project="shop", backup="monday"):
        async with self.use(project, backup) as browser:
            await asyncio.sleep(1)
            return browser


@in_virtual_time
async def test_requests_share_an_appliance_only_within_their_project_and_until_it_is_idle():
    server = Appliances()
    first, second, foreign = await asyncio.gather(server.visit(), server.visit(), server.visit("zebra"))
    assert (first is second, first is foreign, server.boots) == (True, False, 2)
    async with server.use("shop", "monday"):
        await asyncio.sleep(2 * sessions.IDLE_S)
        assert server.running == [("shop", "monday")]
    await asyncio.sleep(sessions.IDLE_S + 1)
    assert server.running == []


@in_virtual_time
async def test_the_appliances_of_a_project_and_of_a_server_are_bounded():
    server = Appliances()
    async with server.use("shop", "1"), server.use("shop", "2"):
        with pytest.raises(TooManySessions):
            await server.visit("shop", "3")
        for project in ("a", "b", "c"):
            await server.visit(project, "1")
        assert server.running == [("shop", "1"), ("shop", "2"), ("b", "1"), ("c", "1")]
        async with server.use("b", "1"), server.use("c", "1"):
            with pytest.raises(TooManySessions):
                await server.visit("d", "1")


@in_virtual_time
async def test_a_failed_or_abandoned_appliance_ends_and_is_replaced():
    server = Appliances()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(server.visit(), 5)
    server.problem = StorageError("no boot")
    with pytest.raises(StorageError, match="no boot"):
        await server.visit()
    assert server.running == []
    server.problem = None
    (await server.visit()).is_usable = False
    assert (await server.visit()).is_usable
    assert (server.boots, len(server.running)) == (4, 1)
