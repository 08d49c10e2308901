"""Every read is verified, crashes neither hide damage nor invent it, and known damage is never copied."""

import asyncio
import contextlib
import errno
import os
import random
import shutil
from unittest import mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from replica_rig import (
    BLOCK,
    DATA,
    OPEN,
    BadSectors,
    Replicas,
    checksum,
    flip,
    forget_checksums,
    write,
    write_old_digests,
)
from volume_files import SIZE

from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.model.snapshots import snapshot_image
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.disk.rollback import restore_volume
from plasmacloud.vmc.storage.builtin.engine import moment, volume_checksums, volume_file
from plasmacloud.vmc.storage.builtin.engine.answer import Answer
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.builtin.engine.volume_repair import share_findings
from plasmacloud.vmc.storage.builtin.files import crc_file, damage_log, sharing_copy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles
from plasmacloud.vmc.storage.builtin.integrity import stored_file
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.shared import chunks
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, allocated_units
from plasmacloud.vmc.storage.shared.images import provisioning
from plasmacloud.vmc.storage.shared.nbd import wire
from support.wait import wait_until

SECTOR = 512
LOST = "no available replica has intact data"


@pytest.fixture
def replicas(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", int)
    with Replicas(tmp_path, 2) as rig:
        checksum(*rig.volumes)
        yield rig


@pytest.fixture
def reflinks(monkeypatch):
    """Imitate reflinks, which copy data without verifying it."""

    def clone(source, target, offset, length):
        return bool(os.pwrite(target, os.pread(source, length, offset), offset))

    monkeypatch.setattr(moment, "clone_range", clone)
    monkeypatch.setattr(sharing_copy, "clone_range", clone)


def pages_of(path):
    with open(path, "rb") as file:
        units = allocated_units(file.fileno(), 0, os.stat(path).st_size, BLOCK)
        return {unit * BLOCK: os.pread(file.fileno(), BLOCK, unit * BLOCK) for unit in units}


def put_back(path, pages, is_lost=lambda: True):
    """Return the sectors of a file that are lost to their contents in ``pages``."""
    status, now = os.stat(path), pages_of(path)
    with open(path, "r+b") as file:
        for offset in sorted(at for at in now | pages if now.get(at) != pages.get(at)):
            old = pages.get(offset, b"").ljust(BLOCK, b"\0")[: status.st_size - offset]
            for start in range(0, len(old), SECTOR):
                if is_lost():
                    os.pwrite(file.fileno(), old[start : start + SECTOR], offset + start)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


class History:
    """A guest on replicas that crash and whose bits flip, with the contents that each sector may have."""

    BLOCKS = (0, 1, 2, 15, 16, 17, SIZE // BLOCK - 1, (SIZE - 1) // BLOCK)

    def __init__(self, replicas, seed):
        self.replicas, self.rng, self.everyone = replicas, random.Random(seed), range(len(replicas.files))
        self.versions = {at: [DATA[at : at + SECTOR]] for at in range(0, SIZE, SECTOR)}  # since the last flush
        self.durable, self.flipped, self.recent = {}, set(), set()
        self.has_flips = False

    def synced(self, descriptor):
        if (path := os.readlink(f"/proc/self/fd/{descriptor}")).endswith((".raw", ".crc")):
            self.durable[path] = pages_of(path)

    def _choose_write(self):
        offset = min(SIZE - SECTOR, self.rng.choice(self.BLOCKS) * BLOCK + self.rng.choice((0, 0, 1, 7)) * SECTOR)
        length = min(SIZE - offset, self.rng.choice((1, 8, 8, 18)) * SECTOR)
        data = self.rng.randbytes(length) if self.rng.random() < 0.8 else None
        self.recent.update(range(offset // BLOCK, (offset + length - 1) // BLOCK + 1))
        return offset, length, data

    def write(self):
        (offset, length, data), answer = self._choose_write(), Answer()
        self.replicas.group.write(OPEN, self.replicas.primary, offset, length, data, answer.set_result)
        assert not answer.get()
        for at in range(0, length, SECTOR):
            self.versions[offset + at].append((data or bytes(length))[at : at + SECTOR])

    def flush(self):
        self.replicas.group.flush_and_wait(self.replicas.primary)
        self.versions = {at: each[-1:] for at, each in self.versions.items()}

    def seconds_pass(self):
        for volume in self.replicas.volumes:
            volume.tend()
        self.flush()
        self.recent.clear()

    def checkpoint(self):
        number = self.rng.getrandbits(60)
        for volume in self.replicas.volumes:
            volume.begin_checkpoint(number, pinned=False)()
        self.seconds_pass()

    def settle(self):
        self.replicas.primary.settle(0)

    def flip(self):
        if (block := self.rng.choice(self.BLOCKS)) not in self.flipped:
            self.flipped.add(block)
            self.has_flips = True
            for path in self.rng.sample(self.replicas.paths, self.rng.randint(1, len(self.everyone) - 1)):
                flip(path, min(SIZE - 1, block * BLOCK + self.rng.randrange(BLOCK)), 1 << self.rng.randrange(8))
                if block not in self.recent:
                    self.durable[str(path)][block * BLOCK] = pages_of(path)[block * BLOCK]

    def read(self, *, may_go_back=False, interrupted=()):
        data = self.replicas.primary.read(0, SIZE)
        for at, versions in self.versions.items():
            sector = data[at : at + SECTOR]
            assert sector in (versions if may_go_back else versions[-1:]) or (at, sector) in interrupted, at
            versions.append(sector)

    def scrub(self):
        assert self.replicas.scrub() == {}
        assert self.has_flips or not self.replicas.primary.damage.repaired_chunks
        self.flush()
        self.flipped.clear()

    def crash(self):
        """All servers die during a write, some lose power, and any of them becomes the primary."""
        replicas, rng, (offset, length, data) = self.replicas, self.rng, self._choose_write()
        if self.flipped & self.recent:  # This is the one exception to the guarantee.
            self.scrub()
        for volume in rng.sample(replicas.volumes, rng.randint(0, len(self.everyone))):
            with mock.patch.object(file := volume.checksums.file, "store", rng.choice((mock.Mock(), file.store))):
                volume.write(offset, length, data)
        rng.shuffle(replicas.files)
        rebooted = [index for index in self.everyone if rng.random() < 0.6]
        replicas.restart(*self.everyone, rebooted=rebooted)
        for index, volume in enumerate(replicas.volumes):
            for path in (volume.path, volume.checksums.path) if index in rebooted else ():
                put_back(path, self.durable[str(path)], lambda: rng.random() < 0.5)
            with mock.patch.object(volume_checksums, "boot_id", str if index in rebooted else volume_checksums.boot_id):
                volume.file()
        resync = replicas.compare(*self.everyone[1:])
        parts = {(offset + at, (data or bytes(length))[at : at + SECTOR]) for at in range(0, length, SECTOR)}
        for step in rng.sample([resync, lambda: self.read(may_go_back=0 in rebooted, interrupted=parts)], 2):
            step()
        self.checkpoint()


EVENTS = ["write"] * 4 + ["flip", "crash"] * 3 + ["flush", "seconds_pass", "checkpoint", "settle", "read", "scrub"]


@settings(max_examples=40, deadline=None)
@given(st.integers(2, 3), st.lists(st.sampled_from(EVENTS), min_size=10, max_size=25), st.integers(0, 10**6))
def test_a_guest_reads_no_wrong_byte_after_bit_flips_and_crashes(tmp_path_factory, count, events, seed):
    with mock.patch.multiple(os, fsync=int, fdatasync=int), Replicas(tmp_path_factory.mktemp("flips"), count) as rig:
        history = History(rig, seed)
        os.fdatasync = history.synced
        rig.compare(*range(1, count))()
        for event in ("checkpoint", *events, "read", "scrub"):
            getattr(history, event)()
        assert (rig.intact(rig.primary.read(0, SIZE)), rig.faults) == ([True] * count, [])


@pytest.mark.parametrize(("offset", "length"), [(0, BLOCK), (SECTOR, SECTOR), (0, SIZE)])
def test_a_read_from_the_page_cache_is_verified_and_repaired(replicas, offset, length):
    replicas.link(1)
    flip(replicas.paths[0], SECTOR)
    replicas.listener.exports["guest"] = DiskExport("guest", replicas.group)
    guest = Link(dial(replicas.address, "guest", None), lambda _: None, strict=True)
    replicas.callback(guest.release)
    assert guest.ask(wire.READ, offset, length).get() == DATA[offset : offset + length]
    assert replicas.intact() == [True, True]


def test_a_damaged_checksum_is_repaired_from_a_verified_replica(replicas):
    replicas.link(1)
    flip(path := replicas.primary.checksums.path, path.stat().st_size - 1)
    assert replicas.primary.read(0, SIZE) == replicas.primary.read_intact(0, SIZE) == DATA


def test_a_partial_write_does_not_approve_damage_and_only_the_damaged_block_is_lost(replicas):
    flip(replicas.paths[0], 0)
    for data in (b"before the damage is known", b"afterwards"):
        assert not write(replicas.group, SECTOR, data)
        with pytest.raises(OSError, match=LOST):
            replicas.primary.read(0, 1)
    assert replicas.primary.read(BLOCK, BLOCK) == DATA[BLOCK : 2 * BLOCK]
    assert not write(replicas.group, 0, DATA[:BLOCK])
    assert (replicas.primary.damage.unrepaired, replicas.primary.read(0, SIZE)) == ({}, DATA)


@pytest.mark.parametrize("in_sync", [False, True], ids=["outdated", "silent"])
def test_a_stale_checksum_does_not_undo_a_flushed_write(replicas, in_sync):
    stale = pages_of(replicas.primary.checksums.path)
    assert not write(replicas.group, 0, b"new")
    put_back(replicas.primary.checksums.path, stale)
    replicas.restart(0)
    link = replicas.link(1, in_sync=in_sync)
    if in_sync:
        link.fail("injected")
    replicas.primary.settle(0)
    assert (replicas.primary.read(0, 3), replicas.primary.damage.unrepaired) == (b"new", {})
    assert replicas.primary.damage.unverified_blocks == in_sync


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_a_rebooted_secondary_replaces_a_torn_block_only_if_the_primary_has_rebooted_too(replicas, has_rebooted):
    assert not write(replicas.group, 0, b"acknowledged, but not flushed")
    flip(replicas.paths[0], SECTOR)
    replicas.restart(0, 1, rebooted=[1])
    with mock.patch.object(volume_checksums, "boot_id", str if has_rebooted else volume_checksums.boot_id):
        replicas.compare(1)()
    assert (replicas.intact(), replicas.primary.damage.repaired_chunks) == ([has_rebooted] * 2, 0)


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_a_resync_never_copies_a_bad_sector_over_an_in_sync_replica(replicas, monkeypatch, has_rebooted):
    """After a common power cut the secondary repairs the block. Otherwise it keeps its copy, and takes over."""
    assert not write(replicas.group, 0, DATA[:BLOCK])
    BadSectors(monkeypatch).add(replicas.paths[0], CHUNK_BYTES)
    replicas.restart(0, 1, rebooted=[1])
    with mock.patch.object(volume_checksums, "boot_id", str if has_rebooted else volume_checksums.boot_id):
        resync = replicas.compare(1)
        replicas.primary.file()
    replicas.group.checkpoint_resync(replicas.primary, *replicas.group.links(replicas.primary), 0)
    with contextlib.nullcontext() if has_rebooted else pytest.raises(OSError):
        resync()
    assert (replicas.intact(), Fault.READ in replicas.faults) == ([has_rebooted, True], not has_rebooted)


def test_a_resync_repairs_the_unchanged_blocks_that_the_secondary_lists_as_bad(replicas):
    link = replicas.link(1)
    replicas.group.checkpoint()
    link.ask(wire.FLUSH).get()
    replicas.group.unlink(replicas.primary, link)
    wait_until(replicas.volumes[1].checkpoints)
    flip(replicas.paths[1], CHUNK_BYTES)
    replicas.volumes[1].read_blocks(CHUNK_BYTES, BLOCK)
    replicas.resync(1)
    assert (replicas.intact(), replicas.volumes[1].damage.unrepaired) == ([True, True], {})


@pytest.mark.parametrize("suffixes", [[".crc"], [".changes"], [".crc", ".changes"]], ids=" ".join)
def test_files_that_are_older_than_their_volume_are_discarded(replicas, suffixes):
    replicas.primary.grow(2 * REGION_BYTES)
    replicas.group.checkpoint()
    assert not write(replicas.group, REGION_BYTES, b"busy")
    old = {path: pages_of(path) for path in map(replicas.paths[0].with_suffix, suffixes)}
    assert not write(replicas.group, 0, b"new")
    replicas.group.close()
    for path, pages in old.items():
        put_back(path, pages)
    replicas.restart(0)
    assert (replicas.primary.read(0, 3), replicas.scrub()) == (b"new", {})
    assert bool(replicas.primary.checkpoints()) == (".changes" not in suffixes)


@pytest.mark.parametrize("event", ["nothing", "growth", "edit"])
def test_checksums_survive_a_crash_unless_another_program_then_writes_to_the_file(replicas, event):
    if event == "growth":
        replicas.primary.grow(2 * SIZE)
    os.utime(replicas.paths[0], ns=(1, replicas.paths[0].stat().st_mtime_ns + (event != "nothing") * 10**9))
    replicas.restart(0)
    flip(replicas.paths[0], 0)
    assert bool(replicas.primary.read_intact(0, 1)) == (event == "edit")


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO], ids=os.strerror)
def test_an_error_of_the_checksum_file_is_one_of_the_replica_and_approves_no_damage(replicas, code):
    descriptor, pwrite = replicas.primary.checksums.file.fileno(), os.pwrite
    fail = mock.Mock(side_effect=OSError(code, "injected"))
    flip(replicas.paths[0], CHUNK_BYTES)
    with mock.patch.object(os, "pwrite", lambda file, *rest: (fail if file == descriptor else pwrite)(file, *rest)):
        assert write(replicas.group, 0, DATA[:BLOCK]) == code
    assert replicas.faults == [Fault.CHECKSUMS] * (code == errno.EIO) + [Fault.WRITE]
    replicas.link(1)
    assert replicas.primary.read(0, SIZE) == DATA


def test_a_replica_whose_checksums_are_unreadable_fails_and_is_resynced(replicas, monkeypatch):
    volume, sectors, punch = replicas.volumes[1], BadSectors(monkeypatch), chunks.punch_hole
    monkeypatch.setattr(chunks, "punch_hole", lambda *extent: (sectors.blocks.clear(), punch(*extent)))
    monkeypatch.setattr(crc_file, "read_uncached", chunks.read_at)
    sectors.add(volume.checksums.path, volume.checksums.path.stat().st_size - 1)
    assert (volume.read_intact(0, 1), replicas.faults) == (None, [Fault.CHECKSUMS])
    volume.discard_unreadable_checksums()
    volume.reset()
    replicas.resync(1)
    assert volume.read_intact(0, SIZE) == DATA


@pytest.mark.parametrize("crcs", ["", "kept"], ids=["earlier release", "lost"])
def test_missing_checksums_are_recorded_before_any_is_derived_and_leave_a_note_on_later_replicas(replicas, crcs):
    files, volume = replicas.files[0], replicas.primary
    files.write_metadata(crcs=crcs, shared=True)
    replicas.group.close()
    volume.checksums.path.unlink()
    assert files.open_volumes() == (not crcs)
    assert files.directory.read_metadata()[files.name].crcs == ("lost" if crcs else "kept")
    if crcs:
        files.derive_checksums()
    share_findings(volume, replicas.link(1))
    replicas.restart()
    assert [bool(each.read(0, 1) and each.damage.unverified_blocks) for each in replicas.volumes] == [bool(crcs)] * 2
    assert (replicas.files[0].metadata.crcs, replicas.files[0].is_unverified) == ("kept", bool(crcs))


def test_checksums_that_have_gone_back_in_time_count_as_lost(replicas):
    files, path = replicas.files[0], replicas.primary.checksums.path
    files.write_metadata(crcs="kept", shared=True)
    replicas.primary.grow(2 * REGION_BYTES)
    replicas.group.checkpoint()
    assert not write(replicas.group, REGION_BYTES, b"busy")
    outdated = pages_of(path)
    assert not write(replicas.group, 0, b"new")
    replicas.group.close()
    put_back(path, outdated)
    assert (files.open_volumes(), files.metadata.crcs, files.is_unverified) == (False, "lost", True)


@pytest.mark.parametrize("failures", [6, 10**6], ids=["intermittent errors", "outage"])
def test_a_partial_write_does_not_erase_a_block_that_is_unreadable_only_for_a_while(replicas, failures):
    inode, pread, left = replicas.paths[0].stat().st_ino, os.pread, iter(range(failures))

    def failing(descriptor, length, offset):
        if os.fstat(descriptor).st_ino == inode and (failures > 6 or not offset) and next(left, None) is not None:
            raise OSError(errno.EIO, "injected")
        return pread(descriptor, length, offset)

    with mock.patch.object(os, "pread", failing):
        write(replicas.group, 0, DATA[:SECTOR])
    assert replicas.primary.read(0, SIZE) == DATA


def test_the_last_copy_can_save_its_checksums_again_after_a_failed_sync(replicas):
    with mock.patch.object(crc_file.CrcFile, "write_header", side_effect=OSError(errno.EIO, "injected")):
        replicas.primary.checksums.flag(0, 1)
        with pytest.raises(OSError, match="injected"):
            replicas.primary.sync_checksums()
    assert replicas.primary.checksums.has_failed_sync
    replicas.files[0].derive_checksums()
    replicas.primary.sync_checksums()
    assert (replicas.primary.read(0, SIZE), replicas.primary.damage.unverified_blocks) == (DATA, 0)


def test_an_outage_of_the_whole_drive_discards_no_checksum(replicas, monkeypatch):
    with mock.patch.object(os, "pread", side_effect=OSError(errno.EIO, "injected")) as failing:
        monkeypatch.setattr(crc_file, "read_uncached", failing)
        with pytest.raises(OSError, match="cannot read the volume either"):
            replicas.primary.discard_unreadable_checksums()
    flip(replicas.paths[0], 0)
    assert replicas.primary.read_intact(0, BLOCK) is None


def test_a_hole_in_the_checksums_and_an_empty_replica_do_not_erase_intact_data(replicas):
    replicas.volumes[1].write(0, SIZE, None)
    replicas.primary.checksums.store(0, BLOCK, None)
    replicas.resync(1)
    assert (replicas.intact(), replicas.volumes[1].read_intact(0, BLOCK)) == ([True, True], None)


@pytest.mark.parametrize("crc", ["stale", "unknown"])
def test_a_block_that_was_unreadable_while_its_region_was_settled_is_not_damaged_later(replicas, monkeypatch, crc):
    stale = pages_of(replicas.primary.checksums.path)
    assert not write(replicas.group, 0, b"new")
    if crc == "stale":
        put_back(replicas.primary.checksums.path, stale)
        replicas.restart(0)
    else:
        forget_checksums(replicas.primary)
        monkeypatch.setattr(damage_log, "_MAX_REMEMBERED", 0)  # An outage of the whole drive exceeds any limit.
    (unreadable := BadSectors(monkeypatch).blocks).add((replicas.paths[0].stat().st_ino, 0))
    checksum(replicas.primary)
    unreadable.clear()
    replicas.resync(1)
    assert replicas.intact(b"new" + DATA[3:]) == [True, True]


def test_writes_of_the_previous_release_are_noticed_after_a_crash_between_saving_checksums_and_log(replicas):
    replicas.primary.checksums.save(replicas.primary.changes.end_period())
    replicas.restart(0)
    with mock.patch.object(volume_checksums.VolumeChecksums, "open"):
        assert not write(replicas.group, 0, b"new".ljust(BLOCK))
        replicas.group.close()
    assert replicas.primary.read(0, 3) == b"new"


def test_known_damage_survives_a_copy_of_the_pool_unless_the_block_was_replaced(replicas, tmp_path):
    for offset in (0, CHUNK_BYTES):
        flip(replicas.paths[0], offset)
    assert len(replicas.scrub()) == 2
    replicas.group.close()
    shutil.copyfile(replicas.paths[0], tmp_path / "copy").replace(replicas.paths[0])
    flip(replicas.paths[0], CHUNK_BYTES)
    replicas.restart(0)
    assert replicas.scrub() == {0: Problem.CHECKSUM}
    replicas.link(1)
    assert replicas.primary.read(0, SIZE) == DATA


def test_a_write_that_fails_halfway_is_not_damage(replicas):
    def tear(descriptor, offset, *_):
        os.pwrite(descriptor, b"new", offset)
        raise OSError(errno.ENOSPC, "injected")

    with mock.patch.object(volume_checksums, "write_at", tear):
        assert write(replicas.group, 0, b"new" * BLOCK) == errno.ENOSPC
    replicas.group.close()
    assert (replicas.primary.read(0, 3), replicas.scrub()) == (b"new", {})


def test_an_old_volume_is_verified_against_its_digests_and_converted(replicas):
    volume, old = replicas.primary, replicas.paths[0].with_suffix(".sums")
    log = volume.changes
    replicas.group.close()
    write_old_digests(volume.path, log.identity, log.saved_below)
    volume.checksums.path.unlink()
    flip(volume.path, 0)
    assert not write(replicas.group, CHUNK_BYTES, b"new")
    assert (volume.read_intact(0, 1), volume.checksums.unconverted, old.exists()) == (None, {0}, True)
    volume.close()
    checksum(volume)
    assert (volume.damage.unrepaired, volume.checksums.unconverted, old.exists()) == (
        {0: Problem.CHECKSUM},
        set(),
        False,
    )
    replicas.compare(1)()
    assert (replicas.scrub(), volume.read(0, SIZE)) == ({}, DATA[:CHUNK_BYTES] + b"new" + DATA[CHUNK_BYTES + 3 :])


def test_a_resync_copies_a_bad_block_as_a_bad_one(replicas):
    assert not write(replicas.group, 0, b"new")
    flip(replicas.paths[0], 0)
    replicas.resync(1)
    assert [replicas.volumes[1].read_intact(at, BLOCK) for at in (0, BLOCK)] == [None, DATA[BLOCK : 2 * BLOCK]]


def test_a_staged_resync_does_not_approve_damage_beside_a_write_of_the_guest(replicas):
    for volume in replicas.volumes:
        volume.begin_checkpoint(1, pinned=False)()
    flip(replicas.paths[1], 0)
    (staged := replicas.files[1].staged).begin()
    replicas.resync(1)
    assert not write(replicas.group, 512, DATA[512:1024])
    with pytest.raises(OSError, match="no intact data at offset 0"):
        staged.apply(OPEN)
    staged.recover()
    replicas.restart()
    staged.begin()
    replicas.resync(1)
    staged.apply(OPEN)
    assert replicas.intact() == [True, True]


@pytest.mark.parametrize("damage", ["unknown", "known", "overwritten"])
@pytest.mark.parametrize("method", ["reflinks", "copies"])
def test_a_snapshot_carries_a_bad_block_with_its_checksum(replicas, request, tmp_path, method, damage):
    if method == "reflinks":
        request.getfixturevalue("reflinks")
    flip(replicas.paths[0], 0)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as view:
        assert damage == "unknown" or replicas.scrub()
        assert damage != "overwritten" or not write(replicas.group, 0, bytes(BLOCK))
        asyncio.run(view.save("", path := tmp_path / "root.raw"))
    with StoredFiles(tmp_path).open(path) as file:
        assert file.read(BLOCK, SIZE - BLOCK) == DATA[BLOCK:]
        with pytest.raises(OSError, match="is damaged at offset 0"):
            file.read(0, 1)
        flip(path, 0)
        assert file.read(0, SIZE) == DATA


def test_a_backup_verifies_what_a_large_trim_has_made_it_keep_unread(replicas, reflinks):
    replicas.primary.grow(REGION_BYTES)
    flip(replicas.paths[0], 0)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as view:
        replicas.primary.write(0, REGION_BYTES, None)
        assert view.read("", CHUNK_BYTES, SIZE - CHUNK_BYTES) == DATA[CHUNK_BYTES:]
        with pytest.raises(OSError, match=LOST):
            view.read("", 0, 1)


@pytest.mark.parametrize("log", ["kept", "lost"])
@pytest.mark.parametrize("problem", [Problem.CONFLICT, Problem.CHECKSUM])
def test_damage_that_a_scrub_has_found_still_fails_copies_after_a_failover(replicas, problem, log):
    if problem is Problem.CONFLICT:
        replicas.volumes[1].write(0, 5, b"other")
    else:
        for path in replicas.paths:
            flip(path, 0)
    replicas.link(1)
    assert replicas.scrub() == {0: problem}
    assert not write(replicas.group, CHUNK_BYTES, b"makes the region uncertain")
    if log == "lost":
        replicas.volumes[1].forget_changes()
    replicas.files.reverse()
    replicas.restart(0)
    with pytest.raises(OSError, match="at offset 0"):
        replicas.primary.read(0, BLOCK)


def test_a_scrub_clears_a_resolved_conflict_on_the_secondary(replicas):
    replicas.primary.write(0, 5, b"other")
    replicas.link(1)
    assert replicas.scrub() == replicas.volumes[1].damage.unrepaired == {0: Problem.CONFLICT}
    assert not write(replicas.group, 0, DATA[:BLOCK])
    assert replicas.scrub() == replicas.volumes[1].damage.unrepaired == {}


@pytest.mark.parametrize("then", ["pause", "close"])
def test_an_error_of_the_change_log_does_not_approve_damage(replicas, then):
    flip(replicas.paths[0], 0)
    with mock.patch.object(replicas.primary.changes, "mark_batch", side_effect=OSError(errno.ENOSPC, "injected")):
        assert not write(replicas.group, BLOCK, b"new")
    if then == "close":
        replicas.group.close()
    else:
        record = replicas.primary.begin_checkpoint(0, pinned=False)
        assert not replicas.primary.is_dirty
        record()
    replicas.restart(0)
    assert (replicas.primary.read(BLOCK, 3), replicas.scrub()) == (b"new", {0: Problem.CHECKSUM})


def test_a_crash_during_the_switch_of_a_move_does_not_approve_damage(replicas, tmp_path):
    flip(replicas.paths[0], 0)
    with shutil.copyfile(replicas.paths[0], tmp_path / "copy").open("rb") as copy, pytest.raises(SystemExit):
        replicas.primary.replace_file(copy, mock.Mock(side_effect=SystemExit))
    for _ in range(2):
        replicas.restart(0)
        assert replicas.primary.read_intact(0, BLOCK) is None


def test_a_move_syncs_the_modification_time_of_the_old_file_before_the_log_records_it(replicas, tmp_path):
    calls, old = mock.Mock(), replicas.primary.file().fileno()
    with (
        shutil.copyfile(replicas.paths[0], tmp_path / "copy").open("rb") as copy,
        mock.patch("os.fsync", calls.fsync),
        mock.patch.object(replicas.primary.changes, "close", calls.close_log),
    ):
        replicas.primary.replace_file(copy, lambda: None)
    assert calls.mock_calls == [mock.call.fsync(old), mock.call.close_log(mock.ANY, mock.ANY)]


def test_damage_in_a_stage_is_not_approved_and_a_scrub_repairs_it(replicas):
    assert not write(replicas.group, 0, b"new")
    (staged := replicas.files[1].staged).begin()
    replicas.resync(1)
    flip(replicas.paths[1].with_suffix(".stage"), 0)
    staged.apply(OPEN)
    assert replicas.volumes[1].read_intact(0, BLOCK) is None
    replicas.restart()
    replicas.link(1)
    assert (replicas.scrub(), replicas.intact(b"new" + DATA[3:])) == ({}, [True, True])


def copy_pool(path, *, keep_times):
    """Give all files of a volume new inodes, as a copy of its pool does."""
    for file in map(path.with_suffix, (".raw", ".changes", ".crc")):
        copy_sparse(file, copy := path.with_name("copy"))
        os.utime(copy, ns=(0, file.stat().st_mtime_ns + (not keep_times) * 10**9))
        copy.replace(file)


@pytest.mark.parametrize("event", ["pool copied", "log deleted", "log unusable"])
def test_a_closed_volume_keeps_its_checksums_without_its_log(replicas, monkeypatch, event):
    replicas.group.close()
    flip(replicas.paths[0], 0)
    if event == "pool copied":
        copy_pool(replicas.paths[0], keep_times=True)
    elif event == "log deleted":
        replicas.primary.forget_changes()
    else:
        monkeypatch.setattr(volume_file, "ChangeLog", mock.Mock(side_effect=OSError(errno.ENOSPC, "injected")))
    assert not write(replicas.group, BLOCK, b"new")
    replicas.group.close()
    assert (replicas.primary.read(BLOCK, 3), replicas.scrub()) == (b"new", {0: Problem.CHECKSUM})


@pytest.mark.parametrize("damaged", [0, 1], ids=["primary", "secondary"])
@pytest.mark.parametrize("event", ["pool copied without times", "crash without a log", "failed sync"])
def test_checksums_that_nothing_vouches_for_still_choose_the_intact_replica(replicas, event, damaged):
    volume = replicas.volumes[damaged]
    flip(volume.path, 0)
    if event == "pool copied without times":
        volume.close()
        copy_pool(volume.path, keep_times=False)
    else:
        volume.reset() if event == "failed sync" else volume.forget_changes()
    replicas.restart(damaged)
    replicas.compare(1)()
    assert (replicas.intact(), replicas.scrub()) == ([True, True], {})


@pytest.mark.parametrize("is_replaced", [False, True])
def test_an_edit_of_a_closed_primary_is_not_undone(replicas, tmp_path, is_replaced):
    replicas.group.close()
    path = tmp_path / "other" if is_replaced else replicas.paths[0]
    path.write_bytes(DATA[::-1])
    os.utime(path.replace(replicas.paths[0]), ns=(1, 1))
    replicas.compare(1)()
    assert replicas.intact(DATA[::-1]) == [True, True]


def test_an_outdated_header_does_not_make_a_guests_writes_look_like_an_edit(replicas):
    replicas.group.close()
    assert not write(replicas.group, BLOCK, b"new")
    checksums = replicas.primary.checksums.file
    flip(replicas.paths[0].with_suffix(".crc"), (checksums.header().sequence - 1) % 2 * (16 << 20))
    assert checksums.header().closed_ns
    replicas.primary.forget_changes()
    flip(replicas.paths[0], 0)
    os.utime(replicas.paths[0], ns=(1, 1))
    replicas.restart(0)
    replicas.primary.file()
    assert (replicas.primary.checksums.unconverted, replicas.primary.read_intact(0, BLOCK)) == (set(), None)


def test_a_lone_survivor_refuses_damage_in_a_region_that_a_busy_guest_has_left(replicas):
    replicas.primary.grow(2 * REGION_BYTES)
    for offset in (BLOCK, REGION_BYTES):
        assert not write(replicas.group, offset, b"new")
        replicas.primary.tend()
    flip(replicas.paths[0], 0)
    replicas.restart(0)
    assert replicas.scrub() == {0: Problem.CHECKSUM}


def test_a_backup_fails_if_its_temporary_file_is_damaged(replicas):
    with contextlib.closing(moment.VolumeView(replicas.primary)) as view:
        assert not write(replicas.group, 0, b"new")
        os.pwrite(view._kept.fileno(), b"bad", 0)
        with pytest.raises(OSError, match=LOST):
            view.read(0, 1)


@pytest.mark.parametrize("source", ["snapshot", "image"])
def test_a_large_clone_is_made_unread_and_refuses_the_damage_of_its_source(replicas, reflinks, monkeypatch, source):
    files, directory = replicas.files[0], replicas.files[0].directory
    pool = Pool(files=directory, qemu=None, changed=str, stored=StoredFiles(directory.directory))
    if source == "snapshot":
        image, path = snapshot_image("0" * 16, ""), SnapshotFiles(directory.directory).path("0" * 16, "")
        path.parent.mkdir(parents=True)
        with contextlib.closing(replicas.group.capture([""], "", 0)) as view:
            asyncio.run(view.save("", path))
    else:
        image, path = "own", directory.images / ".stored" / f"own.raw.{len(DATA)}.v1" / "own.raw"
        path.parent.mkdir(parents=True)
        (copy := sharing_copy.SharingCopy(path, 0)).write(0, DATA)
        copy.finish()
    flip(path, at := 4 * CHUNK_BYTES)
    monkeypatch.setattr(provisioning, "PART_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(stored_file, "_READ_BEFORE_CLONE_BYTES", 0)
    files.metadata = msgspec.structs.replace(files.metadata, tracked=False)  # as for a VM that has never run
    asyncio.run(pool.make_volume(files, "clone", image, 2 * SIZE, str))
    files.write_metadata()
    clone = files.group.volumes["clone"]
    clone.write(0, 3, b"new")
    for _ in range(2):
        assert clone.read(0, at) == b"new" + DATA[3:at]
        assert not clone.read_cached(at, memoryview(bytearray(BLOCK)))
        with pytest.raises(OSError, match=LOST):
            clone.read(at, 1)
        checksum(clone)
    assert clone.damage.unrepaired == {4: Problem.CHECKSUM}


@pytest.mark.parametrize("operation", ["rollback", "clone"])
def test_a_rollback_and_a_clone_finish_and_list_the_bad_block_of_their_snapshot(replicas, operation):
    files, directory = replicas.files[0], replicas.files[0].directory
    (path := SnapshotFiles(directory.directory).path("0" * 16, "")).parent.mkdir(parents=True)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as view:
        asyncio.run(view.save("", path))
    flip(path, 0)
    if operation == "rollback":
        replicas.compare(1)()
        assert not write(replicas.group, 0, DATA[::-1])
        restore_volume(replicas.group, OPEN, replicas.primary, path, 0, max, StoredFiles(path.parent))
    else:
        pool = Pool(files=directory, stored=StoredFiles(directory.directory), qemu=None, changed=str)
        asyncio.run(pool.make_volume(files, "clone", snapshot_image("0" * 16, ""), 0, str))
    for volume in replicas.volumes if operation == "rollback" else [files.group.volumes["clone"]]:
        assert (volume.read_intact(0, 1), volume.read_intact(BLOCK, SIZE - BLOCK)) == (None, DATA[BLOCK:])
        assert volume.damage.unrepaired == {0: Problem.CHECKSUM}
        flip(volume.path, 0)
        assert volume.read_intact(0, SIZE) == DATA
