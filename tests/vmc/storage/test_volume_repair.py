"""Damaged chunks of a volume are repaired from other replicas, and good data is never overwritten."""

import contextlib
import os
import random
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from replica_rig import BLOCK, DATA, BadSectors, Replicas, checksum, flip, write
from volume_files import SIZE, opened

from plasmacloud.base.files.sparse_files import punch_hole
from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.volume import Fault
from plasmacloud.vmc.storage.builtin.files.checksum_file import mismatches
from plasmacloud.vmc.storage.builtin.replication.resync import Progress, RateLimit, VolumeResync
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES, chunks_of
from plasmacloud.vmc.storage.shared.nbd import wire


@pytest.fixture
def replicas(tmp_path):
    with Replicas(tmp_path) as rig:
        yield rig


@pytest.fixture
def sectors(monkeypatch):
    return BadSectors(monkeypatch)


@pytest.mark.parametrize("has_checksums", [False, True])
def test_bad_sectors_on_both_replicas_of_one_chunk_are_repaired_without_a_fault(replicas, sectors, has_checksums):
    replicas.link(1)
    if has_checksums:
        checksum(*replicas.volumes)
    for index, offset in ((0, BLOCK), (1, 3 * BLOCK), (0, SIZE - 1)):
        sectors.add(replicas.paths[index], offset)
    assert replicas.primary.read(100, SIZE - 100) == DATA[100:]
    assert len(sectors.blocks) == 1
    assert replicas.scrub() == {}
    assert (sectors.blocks, replicas.faults, replicas.intact()) == (set(), [], [True] * 3)


def test_a_write_to_a_part_of_a_bad_sector_succeeds(replicas, sectors):
    replicas.link(1)
    sectors.add(replicas.paths[0], 0)
    assert not write(replicas.group, 512, b"x" * 512)
    assert replicas.intact(DATA[:512] + b"x" * 512 + DATA[1024:]) == [True, True, False]
    assert replicas.faults == []


def test_a_block_that_no_replica_can_read_is_an_error_but_evicts_no_replica(replicas, sectors):
    replicas.link(1)
    for path in replicas.paths:
        sectors.add(path, 0)
    with pytest.raises(OSError, match="no available replica"):
        replicas.primary.read(0, 512)
    assert (replicas.scrub(), replicas.faults) == ({0: Problem.UNREADABLE}, [])
    assert not write(replicas.group, 0, DATA[:BLOCK])
    assert replicas.scrub() == {}


@pytest.mark.parametrize("secondary", ["outdated", "rebooted"])
def test_a_replica_that_may_lack_a_write_supplies_only_data_that_matches_a_checksum(replicas, sectors, secondary):
    checksum(*replicas.volumes)
    assert not write(replicas.group, 0, b"newer")
    replicas.link(1, in_sync=secondary == "rebooted").identical = False
    if secondary == "rebooted":
        replicas.files[1].notes = msgspec.structs.replace(replicas.files[1].notes, boot_id="earlier")
    sectors.add(replicas.paths[0], 0)
    sectors.add(replicas.paths[0], CHUNK_BYTES)
    assert replicas.primary.read(CHUNK_BYTES, BLOCK) == DATA[CHUNK_BYTES:][:BLOCK]
    with pytest.raises(OSError, match="no available replica"):
        replicas.primary.read(0, 512)
    assert replicas.faults == [Fault.READ] * (secondary == "rebooted")


def test_a_resync_repairs_its_source_instead_of_spreading_the_damage(replicas, sectors):
    checksum(replicas.primary)
    flip(replicas.paths[0], 5)
    sectors.add(replicas.paths[0], CHUNK_BYTES)
    replicas.resync(1)
    assert (replicas.intact(), replicas.faults) == ([True] * 3, [])


@pytest.mark.parametrize("third", ["agrees", "differs", "rebooted", "absent"])
def test_after_a_crash_only_two_intact_secondaries_outvote_a_primary_without_checksums(replicas, third):
    for files, volume in zip(replicas.files, replicas.volumes, strict=True):
        volume.begin_checkpoint(1, pinned=False)()
        assert not write(files.group, 0, DATA)
    flip(replicas.paths[0], 0)
    if third == "differs":
        flip(replicas.paths[2], 1)
    if third == "rebooted":
        replicas.files[2].write_note(boot_id="earlier")
    expected = DATA if third == "agrees" else replicas.paths[0].read_bytes()
    links = [replicas.link(index) for index in range(1, 2 if third == "absent" else 3)]
    for link in links:
        link.identical = False
    for link in links:
        VolumeResync(replicas.group, replicas.primary, link, RateLimit(0), Progress()).run()
    assert replicas.intact(expected) == [True, True, third != "absent"]


@pytest.mark.parametrize("case", ["primary damaged", "secondary damaged", "secondary put back"])
def test_after_a_crash_one_secondary_wins_only_if_it_kept_running_and_matches_the_last_checksum(replicas, case):
    for volume in replicas.volumes:
        volume.begin_checkpoint(1, pinned=False)()
    checksum(replicas.primary)
    expected = b"new" + DATA[3:] if case == "secondary put back" else DATA
    assert not write(replicas.group, 0, expected)  # Like a crash, this invalidates all checksums of the region.
    if case != "secondary put back":
        flip(replicas.paths[case == "secondary damaged"], 0)
    checksum(replicas.volumes[1])
    link = replicas.link(1)
    link.identical = False
    if case != "secondary put back":
        link.control(wire.Checkpoint(2)).get()
    VolumeResync(replicas.group, replicas.primary, link, RateLimit(0), Progress()).run()
    assert replicas.intact(expected)[:2] == [True, True]


def test_a_view_has_intact_data_even_where_the_guest_overwrites_the_damage(replicas, sectors, tmp_path):
    replicas.link(1)
    checksum(replicas.primary)
    for chunk in (0, 2):
        flip(replicas.paths[0], chunk * CHUNK_BYTES)
        sectors.add(replicas.paths[0], (chunk + 1) * CHUNK_BYTES)
    punch_hole(replicas.primary.file().fileno(), 4 * CHUNK_BYTES, CHUNK_BYTES)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as moment:
        assert not write(replicas.group, 0, b"x" * 2 * CHUNK_BYTES)
        moment.save("", tmp_path / "saved.raw")
    assert ((tmp_path / "saved.raw").read_bytes() == DATA, replicas.faults) == (True, [])


def test_damage_without_an_intact_copy_fails_a_backup_until_the_operator_accepts_it(replicas):
    checksum(replicas.primary)
    flip(replicas.paths[0], 0)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as moment:
        with pytest.raises(OSError, match="no available replica has intact data at offset 0"):
            moment.read("", 0, SIZE)
        replicas.paths[0].with_suffix(".sums").unlink()
        assert moment.read("", 0, SIZE) == replicas.paths[0].read_bytes()
    assert replicas.scrub() == {}


def test_checksums_tell_which_of_two_copies_is_right(replicas):
    replicas.link(1)
    assert replicas.scrub() == {}
    flip(replicas.paths[0], 0)
    flip(replicas.paths[1], SIZE - 1)
    assert replicas.scrub() == {}
    assert (replicas.intact(), replicas.primary.damage.repaired_chunks) == ([True] * 3, 2)


@pytest.mark.parametrize("damaged", [0, 1])
def test_damage_that_is_older_than_the_checksums_needs_a_third_copy(replicas, damaged):
    replicas.link(1)
    flip(replicas.paths[damaged], 0)
    assert replicas.scrub() == {0: Problem.CONFLICT}
    assert replicas.intact() == [index != damaged for index in range(3)]
    replicas.link(2)
    assert (replicas.scrub(), replicas.intact()) == ({}, [True] * 3)


def test_two_damaged_copies_do_not_outvote_a_verified_one(replicas):
    checksum(*replicas.volumes)
    for path in replicas.paths[:2]:
        flip(path, 0)
    replicas.link(1)
    assert replicas.scrub() == {0: Problem.CHECKSUM}
    replicas.link(2)
    assert (replicas.scrub(), replicas.intact()) == ({}, [True] * 3)


def test_concurrent_writes_are_not_mistaken_for_damage(replicas):
    replicas.link(1)
    expected, rng = bytearray(DATA), random.Random(1)
    with ThreadPoolExecutor(1) as thread:
        scrubs = thread.submit(lambda: [dict(replicas.scrub()) for _ in range(8)])
        for _ in range(400):
            offset, data = rng.randrange(SIZE - 9), rng.randbytes(9)
            assert not write(replicas.group, offset, data)
            expected[offset : offset + 9] = data
    assert (scrubs.result(), replicas.primary.damage.repaired_chunks) == ([{}] * 8, 0)
    assert replicas.intact(expected) == [True, True, False]


EVENTS = ["write"] * 3 + ["checksum"] * 3 + ["seal", "checkpoint", "grow", "restart", "power cut", "edit", "lost log"]


@settings(max_examples=80, deadline=None)
@given(st.lists(st.sampled_from(EVENTS), min_size=6, max_size=20), st.integers(0, 1000))
def test_a_valid_checksum_always_matches_the_data(tmp_path_factory, events, seed):
    """In a power cut, each file either keeps its unsynced writes or loses them."""
    directory, rng, durable = tmp_path_factory.mktemp("checksums"), random.Random(seed), {}

    def remember(descriptor):
        durable[os.readlink(f"/proc/self/fd/{descriptor}")] = os.pread(descriptor, os.fstat(descriptor).st_size, 0)

    def valid():
        volume.file()
        checksums = volume.valid_checksums(chunks_of(0, volume.size_bytes), volume.size_bytes)
        assert mismatches(0, volume.path.read_bytes(), checksums) == []
        return checksums

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fdatasync", remember)
        patch.setattr("plasmacloud.vmc.storage.builtin.engine.change_log._PAGES_AT", 3 * BLOCK)
        group, volume = opened(directory)
        for event in events:
            match event:
                case "write":
                    assert not write(group, rng.randrange(volume.size_bytes - 9), rng.randbytes(9))
                case "checksum":
                    checksum(volume)
                case "seal":
                    volume.seal()
                case "checkpoint":
                    group.checkpoint()
                case "grow":
                    group.grow(volume, volume.size_bytes + 512)
                case "restart":
                    group.close()
                case "power cut":
                    for name in rng.sample(sorted(durable), rng.randint(0, len(durable))):
                        status = (directory / name).stat()
                        (directory / name).write_bytes(durable[name])
                        os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns))
                    group, volume = opened(directory, volume.size_bytes)
                case "edit" | "lost log":  # Earlier releases delete the log, and leave the checksums.
                    volume.file()
                    group.close()
                    flip(volume.path, 0, rng.randint(1, 255))
                    durable.clear()
                    if event == "edit":
                        os.utime(volume.path, ns=(1, rng.getrandbits(50)))
                    else:
                        volume.path.with_suffix(".changes").unlink()
            valid()
        assert not write(group, 0, b"last")
        checksum(volume)
        assert len(valid()) == len(chunks_of(0, volume.size_bytes))


@pytest.mark.parametrize("is_edited", [False, True])
def test_checksums_survive_a_crash_unless_another_program_then_writes_to_the_file(tmp_path, is_edited):
    group, volume = opened(tmp_path)
    assert not write(group, 0, DATA)
    checksum(volume)
    os.utime(volume.path, ns=(1, volume.path.stat().st_mtime_ns + is_edited * 10**9))
    _, volume = opened(tmp_path)
    volume.file()
    assert bool(volume.valid_checksums(range(1), SIZE)) != is_edited


@pytest.mark.parametrize("identical", [False, True])
def test_a_guest_reads_only_what_a_secondary_that_is_still_being_compared_has_too(replicas, identical):
    for files, offset, unacknowledged in ((replicas.files[0], 0, b"first"), (replicas.files[1], CHUNK_BYTES, b"other")):
        assert not write(files.group, offset, unacknowledged)
    replicas.link(1).identical = identical
    replicas.listener.exports["guest"] = DiskExport("guest", replicas.group)
    guest = Link(dial(replicas.address, "guest", None), lambda _: None, strict=True)
    replicas.callback(guest.release)
    data = guest.ask(wire.READ, 0, 2 * CHUNK_BYTES).get()
    was_copied = replicas.volumes[1].read(0, len(data)) == data
    assert (data[:5], was_copied) == (b"first", not identical)


@pytest.mark.parametrize("has_checkpoint", [False, True])
@pytest.mark.parametrize("writer", [0, 1], ids=["primary", "secondary"])
@pytest.mark.parametrize("offset", [8 * CHUNK_BYTES, REGION_BYTES], ids=["used region", "empty region"])
def test_a_resync_finds_a_write_that_only_one_replica_has(replicas, offset, writer, has_checkpoint):
    for volume in replicas.volumes[:2]:
        volume.grow(REGION_BYTES + CHUNK_BYTES)
        if has_checkpoint:
            volume.begin_checkpoint(1, pinned=False)()
    assert not write(replicas.files[writer].group, offset, b"x")
    replicas.resync(1)
    assert [volume.read(offset, 1) for volume in replicas.volumes[:2]] == [b"\0" if writer else b"x"] * 2
