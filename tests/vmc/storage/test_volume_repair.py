"""Damaged chunks of a volume are repaired from other replicas, and good data is never overwritten."""

import asyncio
import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from replica_rig import BLOCK, DATA, BadSectors, Replicas, checksum, flip, forget_checksums, write
from volume_files import SIZE

from plasmacloud.base.files.sparse_files import punch_hole
from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import Fault
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, REGION_BYTES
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
    if not has_checksums:
        forget_checksums(*replicas.volumes)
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
    for volume in replicas.volumes:
        volume.begin_checkpoint(1, pinned=False)()
    assert not write(replicas.group, 0, b"newer")
    link = replicas.link(1, in_sync=secondary == "rebooted")
    link.identical = False
    if secondary == "rebooted":
        replicas.files[1].metadata = msgspec.structs.replace(replicas.files[1].metadata, boot_id="earlier")
    sectors.add(replicas.paths[0], 0)
    sectors.add(replicas.paths[0], CHUNK_BYTES)
    assert replicas.primary.read(CHUNK_BYTES, BLOCK) == DATA[CHUNK_BYTES:][:BLOCK]
    with pytest.raises(OSError, match="no available replica"):
        replicas.primary.read(0, 512)
    assert replicas.faults == [Fault.READ] * (secondary == "rebooted")


def test_a_resync_repairs_its_source_instead_of_spreading_the_damage(replicas, sectors):
    for volume in replicas.volumes:
        volume.begin_checkpoint(1, pinned=False)()
    assert not write(replicas.files[1].group, 0, DATA)  # The resync therefore compares every chunk.
    flip(replicas.paths[0], 5)
    sectors.add(replicas.paths[0], CHUNK_BYTES)
    replicas.resync(1)
    assert (replicas.intact(), replicas.faults) == ([True] * 3, [])


def test_a_view_has_intact_data_even_where_the_guest_overwrites_the_damage(replicas, sectors, tmp_path):
    replicas.link(1)
    checksum(replicas.primary)
    for chunk in (0, 2):
        flip(replicas.paths[0], chunk * CHUNK_BYTES)
        sectors.add(replicas.paths[0], (chunk + 1) * CHUNK_BYTES)
    punch_hole(replicas.primary.file().fileno(), 4 * CHUNK_BYTES, CHUNK_BYTES)
    with contextlib.closing(replicas.group.capture([""], "", 0)) as moment:
        assert not write(replicas.group, 0, b"x" * 2 * CHUNK_BYTES)
        asyncio.run(moment.save("", tmp_path / "saved.raw"))
    assert ((tmp_path / "saved.raw").read_bytes() == DATA, replicas.faults) == (True, [])


def test_checksums_tell_which_of_two_copies_is_right(replicas):
    replicas.link(1)
    assert replicas.scrub() == {}
    flip(replicas.paths[0], 0)
    flip(replicas.paths[1], SIZE - 1)
    assert replicas.scrub() == {}
    assert (replicas.intact(), replicas.primary.damage.repaired_chunks) == ([True] * 3, 2)


@pytest.mark.parametrize("damaged", [0, 1])
def test_a_conflict_that_is_older_than_the_checksums_fails_reads_until_it_is_overwritten(replicas, damaged):
    forget_checksums(*replicas.volumes)
    replicas.link(1)
    flip(replicas.paths[damaged], 0)
    for _ in range(2):
        assert replicas.scrub() == {0: Problem.CONFLICT}
    assert replicas.intact() == [index != damaged for index in range(3)]
    replicas.restart(0)
    with pytest.raises(OSError, match="at offset 0"):
        replicas.primary.read(0, SIZE)
    assert not write(replicas.group, 0, DATA[:BLOCK])
    assert replicas.primary.read(0, SIZE) == DATA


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
