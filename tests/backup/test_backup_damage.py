"""Damaged and incomplete backups are never called verified, and never displace good ones."""

import asyncio
import contextlib
import errno
import random
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from simulated_disk import save_disk

from plasmacloud.backup.chunks.blobs import FolderBlobs
from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.coverage import Coverage, describe_gaps
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.integrity import OTHER_KEY, check_source, due_for_scrub, verify_backup
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import BY_COMMAND, BY_SCHEDULE, BY_USER, Report
from plasmacloud.backup.reports import with_listings
from plasmacloud.backup.restore import by_preference
from plasmacloud.backup.retention import Retention
from plasmacloud.backup.schedule import JobRun
from plasmacloud.backup.services import images
from plasmacloud.backup.services.vms import check_complete
from plasmacloud.base.errors import StorageError
from plasmacloud.vmc.model import inventory
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.shared.images.connection import ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused

BLOCK, BLOCKS, KEY, DAY_NS = 512, 4, bytes(32), 86400 * 10**9


@pytest.fixture(scope="module", autouse=True)
def _no_syncs():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.fsync", lambda _: None)
        patch.setattr("os.fdatasync", lambda _: None)
        yield


class Vm:
    """A source with two small volumes and change tracking, which remembers what each of its backups should contain."""

    kind, below = "vm", "vms/a"

    def __init__(self, folder):
        self.folder, self.place, self.random = folder, FolderDestination(folder), random.Random(1)
        self.volumes = {name: bytearray(self.random.randbytes(BLOCK * BLOCKS)) for name in ("", "data")}
        self.sizes = self.incremental = dict.fromkeys(self.volumes, BLOCK * BLOCKS)
        self.writes, self.expected, self.failing = [], {}, False

    def write(self, number):
        volume, offset = ("", "data")[number % 2], number // 2 % BLOCKS * BLOCK
        self.volumes[volume][offset : offset + BLOCK] = self.random.randbytes(BLOCK) if number % 5 else bytes(BLOCK)
        self.writes.append((volume, offset))

    async def extents(self, volume, *, changed):
        written = {(offset, BLOCK) for name, offset in self.writes[self.since :] if name == volume}
        return sorted(written) if changed else [(0, BLOCK * BLOCKS)]

    async def read(self, volume, offset, length):
        return bytes(self.volumes[volume][offset : offset + length])

    async def save_chunks(self, client, writer):
        self.since = int(writer.base.checkpoint) if writer.base else 0
        files = await save_disk(self, writer, Manifest(source=self.below))
        if self.failing:
            raise StorageError("the server died")
        head = Manifest(source=self.below, checkpoint=str(len(self.writes)), settings=self.random.randbytes(8))
        self.expected[writer.name] = head.settings, {name: bytes(data) for name, data in self.volumes.items()}
        return await writer.finish(head, files)

    async def try_use(self, client, reader):
        pass

    async def back_up(self, keep=9, series=BY_SCHEDULE):
        return await take_backup(None, self.place, self, machine="n1", key=KEY, trial=True, keep=keep, series=series)

    async def verify(self, key=KEY):
        return [problem async for _, problem in check_source(None, self.place, self, key)]

    async def restores(self, backup):
        try:
            async with open_chunks(self.place, backup, KEY, self.below) as reader:
                data = {name: b"".join([piece async for piece in reader.read(name)]) for name in reader.manifest.files}
        except StorageError:
            return False
        assert (reader.manifest.settings, data) == self.expected[backup.name]
        return True

    async def good(self):
        """Return the backups that the status does not list as damaged."""
        backups = await self.place.backups()
        defects = with_listings(Report(machine="", folder=""), {self.below: backups}, {}).defects.get(self.below)
        return [each for each in backups if defects is None or each.name not in defects.damaged]

    def damage(self, pattern, number=0):
        if files := sorted(self.folder.glob(pattern)):
            file = files[number % len(files)]
            file.write_bytes(b"rot") if number < 20 else file.unlink()


STEPS = ["write", "write", "backup", "backup", "interrupt", "verify", "restore", "chunks/*/*", "chunks/*/*", "*.backup"]


@settings(max_examples=20, deadline=None)
@given(st.lists(st.tuples(st.sampled_from([*STEPS, "*.json"]), st.integers(0, 39)), min_size=10, max_size=25))
def test_every_backup_that_the_status_calls_good_restores_exactly(history):
    async def play(vm):
        unnoticed = False  # Status cannot know about damage until something has read the data.
        for step, number in [("backup", 0), *history, ("verify", 0), ("backup", 0)]:
            if step == "write":
                vm.write(number)
            elif step == "backup":
                backup = await vm.back_up(1 + number % 4, (BY_SCHEDULE, BY_COMMAND, BY_USER)[number % 3])
                assert unnoticed or backup in await vm.good()
            elif step == "interrupt":
                vm.failing = True
                with pytest.raises(StorageError, match="the server died"):
                    await vm.back_up()
                vm.failing = False
            elif step == "verify":
                await vm.verify()
                unnoticed = False
            elif step == "restore":
                for backup in await vm.good():
                    assert await vm.restores(backup) or backup.name not in [each.name for each in await vm.good()]
            else:
                vm.damage(step, number)
                unnoticed = True
            if not unnoticed:
                assert all([await vm.restores(backup) for backup in await vm.good()])

    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(play(Vm(Path(folder))))


def test_damage_that_a_restore_finds_marks_all_backups_and_the_next_one_repairs_them(tmp_path):
    async def main(vm):
        first, second = await vm.back_up(), await vm.back_up()
        vm.damage("chunks/*/*")
        assert not await vm.restores(first)
        assert await vm.good() == []
        assert JobRun("", BY_SCHEDULE, 0).needs_backup(await vm.place.backups(), second.taken_ns)
        assert (await vm.back_up()).read_bytes == BLOCK * BLOCKS
        assert [await vm.restores(each) for each in await vm.good()] == [True] * 3

    asyncio.run(main(Vm(tmp_path)))


@contextlib.contextmanager
def read_errors(files):
    """Let reads of these files fail as on a bad sector or a soft NFS mount, until a file is replaced."""
    bad = {file: file.stat().st_ino for file in files}

    def failing(path, *mode, original=Path.open, **options):
        if path in bad and path.stat().st_ino == bad[path]:
            raise OSError(errno.EIO, "Input/output error")
        return original(path, *mode, **options)

    with mock.patch.object(Path, "open", failing):
        yield


@pytest.mark.parametrize("files", ["chunks/*/*", "*.backup"])
def test_read_errors_of_one_machine_condemn_no_backup_and_cost_the_next_one_nothing(tmp_path, files):
    async def main(vm):
        backups = [await vm.back_up(), await vm.back_up()][::-1]
        with read_errors(tmp_path.glob(files)):
            assert not await vm.restores(backups[0])
            assert all(problem.startswith("not checked") for problem in await vm.verify())
            for trial in (backups[0].trial, None):
                with pytest.raises(StorageError, match=r"could not be verified.*Input/output error"):
                    await verify_backup(vm.place, vm, replace(backups[0], trial=trial, read_all_ns=0), KEY)
        assert await vm.good() == backups
        assert (await vm.back_up()).read_bytes == 0
        assert not list(tmp_path.glob("damage/*"))

    asyncio.run(main(Vm(tmp_path)))


def test_next_backup_rewrites_a_chunk_that_stays_unreadable(tmp_path):
    async def main(vm):
        first = await vm.back_up()
        with read_errors([min(tmp_path.glob("chunks/*/*"))]):
            assert not await vm.restores(first)
            assert await vm.restores(await vm.back_up())
            assert await vm.restores(first)

    asyncio.run(main(Vm(tmp_path)))


def test_destination_that_is_unmounted_for_a_moment_has_lost_no_chunk(tmp_path):
    async def main(vm):
        backup = await vm.back_up()
        async with open_chunks(vm.place, backup, KEY, vm.below) as reader:
            vm.folder.rename(tmp_path / "away")
            with pytest.raises(StorageError, match="are gone"):
                await anext(reader.read(""))
            (tmp_path / "away").rename(vm.folder)
        assert await vm.good() == [backup]

    asyncio.run(main(Vm(tmp_path / "nas")))


def test_manual_backups_do_not_displace_scheduled_ones(tmp_path):
    async def main(vm):
        scheduled = await vm.back_up(2)
        for series in (BY_USER, BY_COMMAND) * 3:
            await vm.back_up(1, series)
        await vm.back_up(2)
        assert scheduled in await vm.good()
        assert sorted(each.series for each in await vm.good()) == [BY_COMMAND, *[BY_SCHEDULE] * 2, *[BY_USER] * 2]

    asyncio.run(main(Vm(tmp_path)))


def test_a_backup_belongs_to_its_project_whatever_the_clocks_say(tmp_path):
    vm, created_ns = Vm(tmp_path), 1 << 62
    vm.below = "vms/a@shop"
    with mock.patch("plasmacloud.backup.creation.project_created_ns", return_value=created_ns) as read:
        backup = asyncio.run(vm.back_up())
    read.assert_awaited_once_with(None, "shop")
    assert [backup.is_of_project(each) for each in (created_ns, 1)] == [True, False]
    assert [replace(backup, project_created_ns=None).is_of_project(each) for each in (created_ns, 1)] == [False, True]


def test_a_wrong_key_is_not_recorded_as_damage(tmp_path):
    vm = Vm(tmp_path)
    backup = asyncio.run(vm.back_up())
    assert "not checked" in asyncio.run(vm.verify(b"1" * 32))[0]
    assert asyncio.run(vm.good()) == [backup]


@pytest.mark.parametrize("key", [b"1" * 32, None])
@pytest.mark.parametrize("lost", ["*.backup", "chunks/*/*"])
def test_a_backup_under_another_key_fails_only_if_it_is_damaged(tmp_path, key, lost):
    vm = Vm(tmp_path)
    asyncio.run(vm.back_up())
    assert asyncio.run(vm.verify(key)) == [OTHER_KEY]
    next(tmp_path.glob(lost)).unlink()
    assert "cannot be restored" in asyncio.run(vm.verify(key))[0]


def test_old_backups_are_reread_after_a_month(tmp_path):
    backup = asyncio.run(Vm(tmp_path).back_up())
    assert [due_for_scrub([backup], backup.taken_ns + days * DAY_NS) for days in (29, 31)] == [[], [backup]]


def test_a_lost_or_truncated_volume_fails_the_backup():
    spec = VmSpec(name="a", uuid="u", image="", volumes=(Volume(name="data"), Volume(name="not-created-yet")))
    copies = Copies(vm="a", uuid="u", pool="p", epoch=1, server="s", size_bytes=8, volumes={"data": 4})
    check_complete(spec, copies, {"": 8, "data": 4})
    check_complete(replace(spec, volumes=(Volume(name="data", deleted=True),)), copies, {"": 8})
    for sizes, problem in (({"": 8}, "data of a is missing"), ({"": 2, "data": 4}, "only 2 of 8")):
        with pytest.raises(ImageRefused, match=problem):
            check_complete(spec, copies, sizes)


def test_the_backup_of_a_standby_needs_its_disks_but_not_its_journal():
    spec = VmSpec(name="a", uuid="u", image="", volumes=(Volume(name="data"),))
    copies = Copies(vm="a", uuid="u", pool="p", epoch=1, server="s", size_bytes=8, volumes={JOURNAL: 4, "data": 4})
    check_complete(spec, copies, {"": 8, "data": 4})
    with pytest.raises(ImageRefused, match="data of a is missing"):
        check_complete(spec, copies, {"": 8})


def test_a_restore_prefers_a_recent_backup_that_has_all_disks(tmp_path):
    complete = asyncio.run(Vm(tmp_path).back_up())
    soon, late = (replace(complete, excluded=("data",), taken_ns=complete.taken_ns + days * DAY_NS) for days in (1, 3))
    assert by_preference([late, soon, complete]) == [late, complete, soon]


def test_the_next_run_finishes_an_interrupted_pruning(tmp_path):
    vm = Vm(tmp_path)
    asyncio.run(vm.back_up(1))
    for number in range(2 * BLOCKS):
        vm.write(number)
    release = "plasmacloud.backup.chunks.references.release"
    with mock.patch(release, side_effect=StorageError("interrupted")), pytest.raises(StorageError, match="interrupted"):
        asyncio.run(vm.back_up(1))
    assert len([*tmp_path.glob("chunks/*")]) == 2
    assert asyncio.run(vm.restores(asyncio.run(vm.back_up(1))))
    assert [len([*tmp_path.glob(f"{folder}/*")]) for folder in ("chunks", "refs", "pruned")] == [1, 1, 0]


def test_status_names_the_copies_that_have_never_started():
    images = {"clone": f"snapshot:{'0' * 16}", "restored": "restore-a-1", "new": "ticker", "excluded": "restore-b-1"}
    vms = {
        name: inventory.Vm(name=name, spec=VmSpec(name=name, uuid=name, image=image)) for name, image in images.items()
    }
    gaps = describe_gaps(
        inventory.Inventory(hosts={}, pools={}, vms=vms), (), (), Coverage(frozenset({"vms/excluded"})), 0
    )
    assert gaps == "not backed up until started: vms/clone, vms/restored"


def test_an_image_with_a_read_error_is_taken_from_another_server(tmp_path, monkeypatch):
    async def download(places, name, version):
        yield b"data"
        if places[0].address == "bad":
            raise ImageRefused("Input/output error")

    async def save(*servers):
        writer = ChunkWriter(FolderBlobs(tmp_path), "images", None)
        file = await images.save_image([*map(ImageEndpoint, servers)], ImageInfo(name="a", format="raw"), writer)
        await writer.abort()
        return file and file.size_bytes

    monkeypatch.setattr(images, "download_image", download)
    assert [asyncio.run(save("bad", "good")), asyncio.run(save("bad"))] == [4, None]


@pytest.mark.parametrize("failing", ["read", "boot"])
def test_an_intact_monthly_backup_is_not_pruned_after_a_check_that_could_not_run(tmp_path, failing):
    async def main(vm):
        rules, now_ns = Retention(last=1, monthly=12), (await vm.back_up()).taken_ns
        await vm.place.describe(old := replace((await vm.place.backups())[0], taken_ns=now_ns - 40 * DAY_NS))
        await vm.back_up(rules)
        step = (ChunkReader, "_fetch") if failing == "read" else (vm, "try_use")
        with mock.patch.object(*step, side_effect=StorageError("no answer")), contextlib.suppress(StorageError):
            assert (await verify_backup(vm.place, vm, replace(old, read_all_ns=0), KEY, mock.Mock())).failed
        await vm.back_up(rules)
        (kept,) = [each for each in await vm.place.backups() if each.name == old.name]
        assert (kept.proven, await vm.restores(kept)) == (failing == "read", True)

    asyncio.run(main(Vm(tmp_path)))
