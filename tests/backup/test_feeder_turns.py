"""Real feeders and a real claim, with a modelled disk: a live restore belongs to the machine that delivers blocks."""

import asyncio
import contextlib
import time
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import Chunk, Manifest, Page, Paging, Region, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader, ChunkUnreadable
from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.backup.services import feeder
from plasmacloud.base.waiting import wait_until
from plasmacloud.vmc.model.live_restores import LiveRestore
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.server.feeder_claim import ABSENT_S, FeederClaim
from plasmacloud.vmc.storage.shared.images import feeding
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running

BLOCK, REGION, REGIONS = 4096, 64 << 20, 6
ROLLBACK = f"7:{LiveRestore('vm-1-abcd', 'db', '', ('',), 'nas')}"


class Mount(ChunkReader):
    """A backup with one block at the beginning of each region. ``read(region)`` precedes the delivery of its chunk."""

    def __init__(self, read):
        pages = {number: Region(Chunk(f"b/{number}", b"", 0), BLOCK) for number in range(REGIONS)}
        file = StoredFile(REGIONS * REGION, [], paging=Paging(REGION, pages))
        super().__init__(Mock(), Manifest(source="vms/db", files={"": file}), None)
        self._read = read

    async def page(self, region):
        return Page([(int(region.page.name[2:]) * REGION, BLOCK, 0, 0)], [region.page])

    async def _fetch(self, chunk):
        await self._read(int(chunk.name[2:]))
        return b"d" * BLOCK


def failing(*regions):
    async def read(region):
        await asyncio.sleep(1)
        if region in regions:
            raise ChunkUnreadable("Input/output error")

    return read


def taking(seconds):
    return lambda _region: asyncio.sleep(seconds)


WORKS, FAILS, HANGS = failing(), failing(*range(REGIONS)), taking(1e6)


class Restore:
    """A disk whose guest waits for the region ``wanted``, and machines that come up in the order of their ``reads``."""

    def __init__(self, monkeypatch, wanted, **reads):
        self.reads, self.wanted, self.missing = reads, wanted, set(range(REGIONS))
        self.opening_s, self.filling_s = {}, 0  # by machine: the time to open the backup; the time to write a region
        self.claim, self.ever_lost = FeederClaim(ROLLBACK, time.monotonic()), set()
        self.client = VirtualClient({DESTINATIONS + name: ["nas"] for name in reads})

        async def feed(machine, primary, source, _disk, attempts):
            await asyncio.sleep(self.opening_s.get(machine._machine, 0))
            mount = Mount(lambda region: self.reads[machine._machine](region))
            await feeder._Transfer(primary, mount, source.volumes, attempts).run()

        def connect(_endpoint, request):
            return contextlib.nullcontext(Mock(call=lambda call: self._answer(request.feeder, call)))

        monkeypatch.setattr(feeder.Feeder, "_feed", feed)
        monkeypatch.setattr(feeder, "_Primary", connect)
        monkeypatch.setattr(feeder, "image_servers", AsyncMock(return_value={"default": [Mock(server="s1")]}))

    @property
    def problem(self):
        return self.claim.describe(time.monotonic()).problem

    async def _answer(self, machine, call):
        match call:
            case feeding.Poll():
                self.claim.note(machine, call, time.monotonic())
                self.ever_lost |= {at // REGION for at, _ in self.claim.lost.get("", ())}
                wanted = {("", each * REGION, BLOCK) for each in self.missing & {self.wanted}} - set(call.known)
                await asyncio.sleep(0.01 if wanted else 1)
                return feeding.Reply(wanted=list(wanted))
            case feeding.ListMissing(_, offset, end, _):
                missing = [(each * REGION, BLOCK) for each in sorted(self.missing) if offset <= each * REGION < end]
                return feeding.Reply(missing=missing, end=end)
        await asyncio.sleep(self.filling_s if call.data and not call.is_wanted else 0)
        self.missing -= {at // REGION for at, _ in call.ranges}
        return feeding.Reply()

    async def _publish(self):
        while True:
            restores = {"db-u": self.claim.describe(time.monotonic())} if self.missing else {}
            self.client.write(
                f"{SERVERS}default/s1", DiskServer(name="s1", pool="default", address="a:1", restores=restores)
            )
            await asyncio.sleep(1)

    async def boot(self, order, name):
        await asyncio.sleep(order / 4)
        if self.reads[name] is not None:
            await feeder.Feeder(self.client, name, None, Mock()).run()

    def running(self):
        return running(self._publish(), *(self.boot(*each) for each in enumerate(self.reads)))

    async def ends_within(self, seconds):
        async def has_ended():
            return not self.missing

        return await wait_until(has_ended, seconds)


@pytest.mark.parametrize("wanted", [None, 3])
@pytest.mark.parametrize(
    "reads",
    [
        [FAILS, WORKS],
        [HANGS, WORKS],
        [HANGS, FAILS, HANGS, WORKS],
        [failing(1, 3), failing(2, 4)],
        [taking(15), taking(15)],
    ],
)
@in_virtual_time
async def test_restore_ends_and_calls_nothing_damaged_if_some_machine_can_read_each_block(monkeypatch, reads, wanted):
    restore = Restore(monkeypatch, wanted, **{f"m{number}": read for number, read in enumerate(reads)})
    async with restore.running():
        assert await restore.ends_within(150 if WORKS not in reads else 15 * len(reads))
    assert not restore.ever_lost


@pytest.mark.parametrize("wanted", [None, 3])
@pytest.mark.parametrize("machines", [1, 3])
@in_virtual_time
async def test_range_is_lost_once_every_machine_has_failed_and_until_one_is_repaired(monkeypatch, machines, wanted):
    reads = {f"m{number}": failing(3, 5, number + 10) for number in range(machines)}
    restore = Restore(monkeypatch, wanted, **reads | {"m0": failing(3, 5) if machines == 1 else FAILS})
    async with restore.running():
        await asyncio.sleep(200)
        assert restore.missing == restore.ever_lost == {3, 5}
        assert "8.0 KiB of the backup are damaged or unreadable on every machine" in restore.problem
        assert "Input/output error" in restore.problem
        restore.reads["m0"] = WORKS
        assert await restore.ends_within(150)


@pytest.mark.parametrize("wanted", [None, 3])
@pytest.mark.parametrize("first", [FAILS, HANGS])
@in_virtual_time
async def test_machine_that_gets_access_later_takes_over(monkeypatch, wanted, first):
    restore = Restore(monkeypatch, wanted, m1=first)
    async with restore.running():
        await asyncio.sleep(100)
        restore.reads["m2"] = WORKS
        restore.client.write(DESTINATIONS + "m2", ["nas"])
        async with running(restore.boot(0, "m2")):
            await asyncio.sleep(3)
            assert "damaged" not in restore.problem
            assert await restore.ends_within(45)


@in_virtual_time
async def test_machine_that_is_down_is_awaited_for_longer_than_a_reboot(monkeypatch):
    restore = Restore(monkeypatch, 3, m1=failing(3), m2=None)
    async with restore.running():
        await asyncio.sleep(ABSENT_S - 10)
        assert (restore.missing, restore.ever_lost) == ({3}, set())
        assert restore.problem == "m1: cannot read 4.0 KiB of the backup: Input/output error"
        await asyncio.sleep(150)  # It must also miss the first turn after that time.
        assert restore.ever_lost == {3}


@in_virtual_time
async def test_machine_that_goes_down_after_its_first_call_is_not_awaited_for_ever(monkeypatch):
    restore = Restore(monkeypatch, None, m1=failing(3), m2=HANGS)
    async with running(restore._publish(), restore.boot(0, "m1")):
        async with running(restore.boot(1, "m2")):
            await asyncio.sleep(100)
        await asyncio.sleep(ABSENT_S + 200)
    assert restore.ever_lost == {3}


@in_virtual_time
async def test_machine_that_has_had_no_turn_during_a_long_restore_is_not_taken_for_down(monkeypatch):
    restore = Restore(monkeypatch, None, m1=failing(0), m2=WORKS)
    restore.filling_s, restore.opening_s = ABSENT_S / 4, {"m2": 2}
    async with restore.running():
        assert await restore.ends_within(2 * ABSENT_S)
    assert not restore.ever_lost


@in_virtual_time
async def test_guest_does_not_wait_for_the_end_of_a_long_restore_once_a_rebooted_machine_is_back(monkeypatch):
    restore = Restore(monkeypatch, 3, m1=failing(3), m2=None)
    restore.filling_s = ABSENT_S / 2
    async with restore.running():
        await asyncio.sleep(100)
        restore.reads["m2"] = WORKS
        async with running(restore.boot(0, "m2")):
            await asyncio.sleep(300)
    assert 3 not in restore.missing


@pytest.mark.parametrize("failing_machines", [1, 2])
@in_virtual_time
async def test_machine_that_is_slow_to_open_the_backup_gets_its_turn(monkeypatch, failing_machines):
    restore = Restore(monkeypatch, None, **{f"m{number}": failing(3) for number in range(failing_machines)}, slow=WORKS)
    restore.opening_s = {"slow": 10}
    async with restore.running():
        assert await restore.ends_within(ABSENT_S)
    assert not restore.ever_lost


@pytest.mark.parametrize("repaired", ["m0", "m1", "m2"])
@in_virtual_time
async def test_every_machine_keeps_getting_turns_after_all_have_failed(monkeypatch, repaired):
    restore = Restore(monkeypatch, None, m0=FAILS, m1=FAILS, m2=FAILS)
    async with restore.running():
        await asyncio.sleep(200)
        restore.opening_s = {"m1": 0.5, "m2": 1}
        await asyncio.sleep(200)
        restore.reads[repaired] = WORKS
        assert await restore.ends_within(200)


@in_virtual_time
async def test_ranges_are_no_longer_lost_once_the_destination_delivers_one_of_them(monkeypatch):
    restore = Restore(monkeypatch, None, m1=FAILS, m2=FAILS)
    async with restore.running():
        await asyncio.sleep(100)
        assert restore.ever_lost == restore.missing
        restore.filling_s, restore.reads = ABSENT_S, {"m1": WORKS, "m2": WORKS}
        await asyncio.sleep(100)
        assert len(restore.missing) == REGIONS
        assert not any(restore.claim.lost.values())


@in_virtual_time
async def test_machine_that_hangs_has_not_failed_on_a_range(monkeypatch):
    restore = Restore(monkeypatch, 3, m1=failing(3), m2=HANGS)
    async with restore.running():
        await asyncio.sleep(ABSENT_S + 200)
    assert (restore.missing, restore.ever_lost) == ({3}, set())


def test_feeder_of_the_previous_release_cannot_declare_a_range_lost():
    claim, poll = FeederClaim(ROLLBACK, 0), feeding.Poll(lost={"": [(0, BLOCK)]})
    claim.note("m1", poll, 1)
    assert not claim.lost
    claim.note("m1", replace(poll, readers=("m1",)), 2)
    assert claim.lost == poll.lost
