"""A listed backup restores exactly, an encrypted one reveals nothing, and no run removes what it does not own."""

import asyncio
import collections
import contextlib
import errno
import io
import itertools
import shutil
import time
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from memory_s3 import MemoryS3
from msgspec.structs import replace
from simulated_disk import KEY, Opened

from plasmacloud.backup.catalog.vm_backups import Located, VmBackups
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.encryption import is_sealed, seal
from plasmacloud.backup.folder import Busy
from plasmacloud.backup.jobs import runner
from plasmacloud.backup.jobs.model import JobSettings
from plasmacloud.backup.jobs.store import BACKUP_JOBS, list_jobs
from plasmacloud.backup.pruning import prune_source
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import BY_COMMAND, BY_SCHEDULE, read_report
from plasmacloud.backup.restore import choose
from plasmacloud.backup.schedule import JobRun, Schedule, log_backup
from plasmacloud.backup.services import vms
from plasmacloud.backup.services.disk_restore import restore_in_place
from plasmacloud.backup.services.restore_plan import LATEST, RestoreRequest, choose_backup
from plasmacloud.backup.services.vm_restore import VmRestore
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from support.memory_store import MemoryClient, asynchronous

SPEC = VmSpec(name="a", uuid="first", image="", tags=("recognizable",))


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch):
    for name in ("os.fsync", "os.fdatasync"):
        monkeypatch.setattr(name, lambda _: None)


class Vm:
    """The real source of a VM's backups, on a storage server that reports only ``changes`` as changed."""

    def __init__(self, folder, monkeypatch):
        self.client, self.place = MemoryClient(), FolderDestination(folder)
        self.data, self.changes, self.recorded_bytes = b"recognizable", [], 0
        monkeypatch.setattr(vms, "open_disk", self.open_disk)
        monkeypatch.setattr(vms, "find_copies", self.find_copies)
        monkeypatch.setattr(vms, "_RETRY_PAUSES_S", ())

    async def find_copies(self, *_):
        return None, SimpleNamespace(server="s1", sizes={"": self.recorded_bytes})

    def open_disk(self, *_, since):
        self.sizes, self.incremental = {"": len(self.data)}, {""} if since else set()
        return contextlib.nullcontext(Opened(self))

    async def extents(self, _volume, *, changed):
        return self.changes if changed else [(0, len(self.data))]

    async def read(self, _volume, offset, length):
        return self.data[offset : offset + length]

    async def back_up(self, spec=SPEC, **options):
        await self.client.put(VMS + "a", encode_record(spec))
        options = {"machine": "n1", "key": None, "trial": True, "keep": 9} | options
        return await take_backup(self.client, self.place, vms.VmSource("a", None), **options)

    async def restored(self, backup, key=None):
        """Read a backup as a restore does."""
        async with open_chunks(self.place, backup, key, "vms/a") as reader:
            disk = bytearray(reader.manifest.files[""].size_bytes)
            async for ranges, data in reader.read_allocated(""):
                stream = io.BytesIO(data)
                for offset, length in ranges:
                    disk[offset : offset + length] = stream.read(length)
            return disk


@pytest.fixture
def vm(tmp_path, monkeypatch):
    return Vm(tmp_path / "backups", monkeypatch)


@asynchronous
async def test_an_error_at_any_step_of_a_backup_and_its_pruning_leaves_every_listed_backup_whole(tmp_path, monkeypatch):
    async def run_step(work, *arguments):
        is_unlock = getattr(arguments and arguments[0], "__name__", "") == "unlock"  # Closing a file cannot fail.
        if not is_unlock and next(steps) == failing_step:
            raise OSError(errno.ESTALE, "injected")
        return work(*arguments)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "run_in_executor", lambda _, *call: loop.create_task(run_step(*call)))
    for failing_step in itertools.count():
        vm, steps = Vm(tmp_path / str(failing_step), monkeypatch), itertools.repeat(None)
        first = await vm.back_up()
        vm.data, vm.changes, steps = b"recOGnizable", [(3, 2)], itertools.count()
        with contextlib.suppress(StorageError, OSError):
            await vm.back_up(keep=1)
        is_last, steps = next(steps) <= failing_step, itertools.repeat(None)
        await prune_source(None, vm.place, {BY_COMMAND: 1})
        assert (await choose(vm.place, None)).proven
        for backup in await vm.place.backups():
            assert await vm.restored(backup) == (b"recognizable" if backup.name == first.name else vm.data), (
                failing_step
            )
        if is_last:
            break
    assert failing_step > 40


@pytest.mark.parametrize(
    ("changes", "data"), [({"uuid": "second"}, b"another disk"), ({"created_ns": 1}, b"was restored"), ({}, b"smaller")]
)
@asynchronous
async def test_the_backup_of_a_replaced_disk_does_not_build_on_the_earlier_one(vm, changes, data):
    await vm.back_up()
    vm.data = data
    assert await vm.restored(await vm.back_up(replace(SPEC, **changes))) == data


@asynchronous
async def test_the_backup_of_an_unchanged_disk_has_pages_and_reads_nothing(vm):
    await vm.back_up()
    later = await vm.back_up()
    assert (later.layout, later.read_bytes, later.quiesced) == ("chunks-3", 0, True)


@asynchronous
async def test_a_disk_that_is_smaller_than_its_record_is_not_backed_up(vm):
    vm.recorded_bytes = 100
    with pytest.raises(PlasmaError, match="only 12 of 100"):
        await vm.back_up()


@asynchronous
async def test_a_range_is_released_on_the_server_only_after_it_was_read(vm, monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.chunks.pages.SMALLEST_REGION_BYTES", 4)
    assert await vm.restored(await vm.back_up()) == vm.data


@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize("pattern", ["chunks/*/0", "chunks/*/1", "*.backup"])
@asynchronous
async def test_an_intact_file_of_another_backup_is_not_restored_in_place_of_the_right_one(vm, tmp_path, pattern, key):
    await vm.back_up(key=key)
    vm.data, vm.changes = b"another disk", [(0, 12)]
    backup = await vm.back_up(key=key)
    shutil.copy(*sorted((tmp_path / "backups").glob(pattern)))
    with pytest.raises(StorageError, match="is corrupt"):
        await vm.restored(backup, key)
    assert (await choose(vm.place, None)).name != backup.name


@asynchronous
async def test_an_unverified_backup_is_restored_only_by_name(vm):
    verified, unverified = await vm.back_up(), await vm.back_up(trial=False)
    assert [await choose(vm.place, name) for name in (None, unverified.name)] == [verified, unverified]


@asynchronous
async def test_pruning_does_not_run_beside_a_backup(vm):
    await vm.back_up()
    async with vm.place.taking(None, "vm", 0):
        with pytest.raises(Busy):
            await prune_source(None, vm.place, {BY_COMMAND: 1})


class Dump:
    """A source that is saved as one file, like the store."""

    kind, below, problem = "store", "", ""

    async def save(self, _client, file):
        file.write(b"recognizable")
        return {}

    async def try_restore(self, _backup, _file):
        if self.problem:
            raise StorageError(self.problem)


@asynchronous
async def test_backups_that_fail_their_test_restore_never_displace_the_last_good_one(vm):
    source, backups = Dump(), []
    for source.problem in ("", *["it does not start"] * 3):
        backups.append(await take_backup(None, vm.place, source, machine="n1", key=None, trial=True, keep=1))
    assert await choose(vm.place, None) == backups[0]


@asynchronous
async def test_an_encrypted_backup_is_private_and_shares_nothing_with_an_unencrypted_one(vm, tmp_path):
    await vm.back_up()
    assert await vm.restored(await vm.back_up(key=KEY, keep=1), KEY) == vm.data
    await take_backup(None, vm.place.below("store"), Dump(), machine="n1", key=KEY, trial=False, keep=1)
    for path in tmp_path.rglob("*"):
        assert not path.stat().st_mode & 0o077, path
        if path.suffix == ".backup" or path.parent.parent.name == "chunks":
            assert is_sealed(path.read_bytes()), path
            assert b"recognizable" not in path.read_bytes(), path


def test_the_same_data_is_never_encrypted_with_the_same_key_stream():
    first, second = io.BytesIO(), io.BytesIO()
    for output in (first, second):
        seal(io.BytesIO(bytes(100)), output, KEY)
    assert first.getvalue()[-100:] != second.getvalue()[-100:]


@pytest.fixture
def schedule(vm, monkeypatch):
    monkeypatch.setattr("plasmacloud.backup.schedule.StoreSource", Dump)
    return Schedule(
        place=lambda: vm.place, subjects=mock.AsyncMock(return_value=[]), machine="n1", key=KEY, keep={"last": 1}
    )


@asynchronous
async def test_a_job_fails_for_as_long_as_its_backup_lacks_the_locks_of_older_chunks(vm, schedule):
    jobs = runner.JobRunner(vm.client, schedule, {"": lambda: vm.place})
    await jobs.step()
    await BACKUP_JOBS.put(vm.client, "locked", JobSettings(at="2:00"))
    await BACKUP_JOBS.request_run(vm.client, "locked")
    await jobs.step()
    (backup,) = await vm.place.backups()
    await vm.place.describe(msgspec.structs.replace(backup, unprotected="access denied"))
    await BACKUP_JOBS.update(vm.client, "locked", lambda job: msgspec.structs.replace(job, due_ns=0))  # a retry
    await jobs.step()
    assert (await list_jobs(vm.client))[0].problem.endswith("is not immutable: access denied")
    assert [each.proven for each in await vm.place.backups()] == [True]


@asynchronous
async def test_a_job_encrypts_its_backups_and_applies_its_own_retention_only_to_them(vm, schedule):
    jobs = runner.JobRunner(vm.client, schedule, {"": lambda: vm.place})
    await jobs.step()
    for name, last in (("long", 2), ("short", 1)):
        await BACKUP_JOBS.put(vm.client, name, JobSettings(at="2:00", keep=last))
        for _ in range(3):
            await BACKUP_JOBS.request_run(vm.client, name)
            await jobs.step()
    assert await schedule.take_due(vm.client, log_backup) == []
    long, short = await list_jobs(vm.client)
    kept = collections.Counter(each.series for each in await vm.place.backups() if each.sealed)
    assert kept == {long.series: 2, short.series: 1, BY_COMMAND: 1}


@asynchronous
async def test_the_requests_of_an_idle_run_do_not_grow_with_the_kept_backups(schedule, monkeypatch):
    s3, client, counts = MemoryS3(monkeypatch), MemoryClient(), []
    taking = replace(schedule, place=lambda: s3.top, keep={"last": 99}, every_s=600.0)
    for _ in range(2):
        for _ in range(8):
            assert await taking.take_due(client, log_backup) == []
        s3.requests, before = 0, set(s3.objects)
        assert await replace(taking, job=JobRun("table", BY_SCHEDULE, 0)).take_due(client, log_backup) == []
        assert set(s3.objects) == before
        counts.append(s3.requests)
    assert counts[0] == counts[1]


@asynchronous
async def test_each_backup_in_s3_is_downloaded_once_a_month_whatever_its_key(schedule, monkeypatch):
    s3, client, began_ns, days = MemoryS3(monkeypatch), MemoryClient(), time.time_ns(), collections.defaultdict(list)
    for day in range(0, 72, 8):
        monkeypatch.setattr(time, "time_ns", lambda day=day: began_ns + day * 86400 * 10**9)
        changes = {"place": lambda: s3.top, "keep": {"last": 99}, "key": KEY if day else b"x" * 32}
        assert await msgspec.structs.replace(schedule, **changes).take_due(client, log_backup) == []
        while s3.downloads:
            days[s3.downloads.pop()[0]].append(day)
    read = [days[key] for key in sorted(days) if key.endswith(".backup")]
    assert read == [list(range(day, 72, 32)) for day in range(0, 72, 8)]


@pytest.mark.parametrize("fault", ["test restore", "retention", "unmounted", "never mounted"])
@asynchronous
async def test_a_run_that_cannot_be_trusted_reports_a_problem(vm, schedule, tmp_path, monkeypatch, fault):
    folder = tmp_path / "backups"
    if fault == "never mounted":
        monkeypatch.setattr("plasmacloud.backup.mounts.FSTAB", table := tmp_path / "fstab")
        table.write_text(f"nas:/ {tmp_path} nfs\n")
    else:
        assert await schedule.take_due(vm.client, log_backup) == []
    if fault == "test restore":
        monkeypatch.setattr(Dump, "problem", "it does not start")
    elif fault == "retention":
        (folder / "retention.json").write_text("{")
    elif fault == "unmounted":
        folder.rename(tmp_path / "elsewhere")
        folder.mkdir()
    assert await replace(schedule, keep={}).take_due(vm.client, log_backup)
    assert (await read_report(vm.client, "n1")).problem


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"uuid": "other"}, "earlier VM"),
        ({"running": True}, "not been stopped"),
        ({"deletion_protection": True}, "protect"),
    ],
)
@asynchronous
async def test_a_restore_overwrites_no_running_protected_or_later_vm(vm, changes, error):
    backup = await vm.back_up()
    await vm.client.put(VMS + "a", encode_record(replace(SPEC, **{"running": False} | changes)))
    async with open_chunks(vm.place, backup, None, "vms/a") as reader:
        with pytest.raises(PlasmaError, match=error):
            await restore_in_place(VolumeUpload(vm.client, reader, None), "a", print, start=False)
    with pytest.raises(PlasmaError, match="already exists"):
        await VmRestore(vm.client, None, print).run(vm.place, backup, None, "a", "a", start=False)


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    "flaw", [{"identity": "a namesake"}, {"trial": None}, {"damaged_chunks": 1}, {"incomplete": "x"}]
)
@asynchronous
async def test_the_latest_backup_is_the_newest_sound_one_of_the_same_vm(vm, flaw, in_place):
    oldest = await vm.back_up()
    sound = replace(oldest, taken_ns=oldest.taken_ns + 1)
    backups = (replace(sound, taken_ns=sound.taken_ns + 1, **flaw), sound, oldest)
    history = VmBackups("a", SPEC, [Located(each, SimpleNamespace(label="nas"), "vms/a", None) for each in backups])
    assert choose_backup(history, LATEST, RestoreRequest(in_place=in_place)).backup == sound
