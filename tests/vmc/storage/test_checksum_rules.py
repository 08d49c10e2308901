"""Each rule by which a volume trusts, doubts or discards its checksums, on a single file without replicas."""

import errno
import os
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from replica_rig import BLOCK, DATA, write_old_digests

from plasmacloud.base.boot_id import boot_id
from plasmacloud.vmc.model.scrubs import Problem
from plasmacloud.vmc.storage.builtin.engine import volume_checksums
from plasmacloud.vmc.storage.builtin.engine.verdict import Trust
from plasmacloud.vmc.storage.builtin.engine.volume_checksums import VolumeChecksums
from plasmacloud.vmc.storage.builtin.files import damage_log
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, Header, crc_position
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog, Doubt
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.shared.block_crcs import CONFLICT_CRC, LOST_CRC, ZERO_CRC, block_crcs
from plasmacloud.vmc.storage.shared.block_set import REGION_BLOCKS
from plasmacloud.vmc.storage.shared.chunks import REGION_BYTES, REGION_CHUNKS, read_at

LAST = 2 * REGION_BYTES
SIZE = LAST + 1024
CONTENT, MODIFIED_NS = DATA[:BLOCK], 10**9
CRC, OTHER = block_crcs(CONTENT), b"else"
CRASH = Doubt(frozenset("b"))
CLOSED, TRUNCATED = {"closed_ns": MODIFIED_NS}, {"file_bytes": crc_position(SIZE) + 1}


def change_log(written=((2, 5),), identity=b"log", checkpoints=(), is_edited=False):
    """Return a log in its fifth period, which has ``written`` these regions in these periods."""
    return SimpleNamespace(
        identity=identity,
        saved_below=5,
        last_stamp=max((period for _, period in written), default=0),
        regions_from=lambda first: [region for region, period in written if period >= first],
        checkpoints=lambda: checkpoints,
        stamps=lambda _: [0] * REGION_CHUNKS,
        is_edited=is_edited,
    )


BUSY, IDLE, FOREIGN = change_log(), change_log(()), change_log(identity=b"new")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that opens a volume with data in the regions 0 and 2, given its log and its saved header."""

    def load(changes=IDLE, slots=2, **saved):
        data, crcs = SharedFile(path := tmp_path / "v.raw", create=True), CrcFile(tmp_path / "v.crc", create=True)
        crcs.truncate(0)
        for offset, content in ((0, CONTENT), (LAST, CONTENT[:1024])):
            data.write(offset, len(content), content)
            crcs.store(offset, len(content), block_crcs(content))
        os.utime(path, ns=(0, MODIFIED_NS))
        header = Header(0, b"log", 5, boot_id(), crc_position(SIZE), last_stamp=5, inode=os.fstat(crcs.fileno()).st_ino)
        for sequence in range(slots):
            crcs.write_header(replace(header, sequence=sequence, **saved))
        volume = SimpleNamespace(path=path, data=data, damage=DamageLog(path), on_fault=mock.Mock())
        volume.checksums = VolumeChecksums(path, volume.damage, volume.on_fault)
        volume.checksums.open(data, changes)
        return volume

    monkeypatch.setattr(os, "fdatasync", mock.Mock())
    return load


UNCERTAIN, EDITED, LOST = ({0, 2}, set(), False), (set(), {0, 2}, False), (set(), {0, 2}, True)
CERTAIN = set(), set(), False


@pytest.mark.parametrize(
    ("changes", "saved", "expected"),
    [
        pytest.param(BUSY, {}, ({2}, set(), False), id="crash"),
        pytest.param(None, {}, UNCERTAIN, id="crash without a log"),
        pytest.param(FOREIGN, {}, UNCERTAIN, id="crash with another log"),
        pytest.param(BUSY, {"period": 4}, UNCERTAIN, id="older than the log"),
        pytest.param(change_log(((0, 3), (2, 5))), {"last_stamp": 2}, UNCERTAIN, id="written by release 0.4.0"),
        pytest.param(change_log(checkpoints=[1]), {"period": 4}, LOST, id="a resync would not compare all"),
        pytest.param(None, CLOSED, CERTAIN, id="closed without a log"),
        pytest.param(change_log((), b"new"), CLOSED, CERTAIN, id="closed with a new log"),
        pytest.param(FOREIGN, CLOSED, EDITED, id="written under another log"),
        pytest.param(None, {"closed_ns": 1}, EDITED, id="edited while closed"),
        pytest.param(None, {"closed_ns": 1, "slots": 1}, UNCERTAIN, id="a newer header may be lost"),
        pytest.param(change_log((), b"new", is_edited=True), {}, EDITED, id="edited after a crash"),
        pytest.param(None, {"closed_ns": 1, "inode": 1}, UNCERTAIN, id="copied without times"),
        pytest.param(BUSY, TRUNCATED, LOST, id="truncated"),
        pytest.param(None, {"closed_ns": 1} | TRUNCATED, LOST, id="truncated and edited"),
    ],
)
def test_the_header_and_the_log_decide_which_checksums_hold(load, changes, saved, expected):
    volume = load(changes, **saved)
    assert (volume.checksums.uncertain, volume.checksums.unconverted, volume.on_fault.called) == expected


@pytest.mark.parametrize(
    ("changes", "saved", "has_rebooted", "was_killed"),
    [
        (BUSY, {}, False, True),
        (BUSY, {"boot_id": "earlier"}, True, False),
        (IDLE, {}, False, False),
        (IDLE, {"boot_id": "earlier"}, False, False),
        (IDLE, {"uncertain": {0}} | CLOSED, False, False),
    ],
)
def test_only_recent_writes_make_a_kill_or_a_reboot_matter(load, changes, saved, has_rebooted, was_killed):
    checksums = load(changes, **saved).checksums
    assert (checksums.has_rebooted, checksums.was_killed) == (has_rebooted, was_killed)


def test_opening_saves_no_header_over_lost_checksums_and_syncs_nothing_after_a_crash(load):
    assert not load(**TRUNCATED).checksums.file.header().sequence
    load(BUSY)
    assert not os.fdatasync.called


@pytest.mark.parametrize(("changes", "uncertain", "crash"), [(IDLE, {0}, CRASH), (BUSY, {0}, None), (IDLE, (), None)])
def test_the_witnesses_of_a_crash_count_until_a_later_write(load, changes, uncertain, crash):
    checksums = load(changes, uncertain=set(uncertain), crash=CRASH).checksums
    assert checksums.crash == crash
    checksums.name_witnesses(frozenset("c"))
    assert checksums.crash == (crash or Doubt(frozenset("c")))
    checksums.save()
    assert checksums.file.header().crash == (checksums.crash if uncertain else None)


@pytest.mark.parametrize("saved", [{"doubts": {0: CRASH}}, {"rewritten": {0: (1, CRC)}}], ids=str)
def test_a_write_clears_what_the_header_listed_about_its_block(load, saved):
    volume = load(**saved)
    volume.checksums.store(0, BLOCK, CONTENT)
    assert not volume.damage.listed(range(1))


def test_a_listed_doubt_applies_only_to_the_content_that_was_found(load):
    checksums = load(doubts={0: (listed := Doubt(frozenset("c"), crc=CRC))}).checksums
    assert [checksums.doubt_about(*it) for it in ((0, CRC), (1, CRC))] == [listed, Doubt(crc=CRC)]
    checksums.crash = CRASH
    assert checksums.doubt_about(0, OTHER) == CRASH._replace(crc=OTHER)


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_partial_write_to_a_doubtful_block_disqualifies_the_witnesses(load, monkeypatch, is_listed):
    volume = load(uncertain={0}, crash=CRASH)
    monkeypatch.setattr(damage_log, "_MAX_REMEMBERED", 10 * is_listed)
    volume.data.write(0, 3, b"bad")
    volume.checksums.write(volume.data.fileno(), 512, 3, b"new", SIZE)
    assert not volume.checksums.doubt_about(0, block_crcs(read_at(volume.data.fileno(), 0, BLOCK))).witnesses
    assert volume.checksums.crash == (CRASH if is_listed else Doubt())


def test_an_outdated_header_passes_on_only_the_bad_blocks_whose_content_it_knows(load):
    bad = Problem.CHECKSUM, CRC
    in_a_hole, past_the_end = REGION_BLOCKS, 2 * REGION_BLOCKS + 1
    damage = {0: bad, 1: (Problem.UNREADABLE, CRC), 2: (Problem.CHECKSUM, ZERO_CRC), in_a_hole: bad, past_the_end: bad}
    volume = load(damage=damage, **TRUNCATED)
    assert (volume.damage.blocks, volume.checksums.expected(0, BLOCK)) == ({0: bad}, [LOST_CRC])


@pytest.mark.parametrize(("changes", "expected"), [(change_log(((2, 6),)), (b"log", 5, 6)), (None, (b"", 0, 0))])
def test_the_header_names_its_log_and_stays_closed(load, changes, expected):
    checksums = load(changes).checksums
    checksums.save(closed_ns=7)
    checksums.save()
    header = checksums.file.header()
    assert (header.identity, header.period, header.last_stamp, header.closed_ns) == (*expected, 7)


@pytest.mark.parametrize(("read_bytes", "expected"), [(8, bytearray(8)), (4, None)])
def test_checksums_count_as_cached_only_if_all_are(load, read_bytes, expected):
    checksums = load().checksums
    with mock.patch.object(os, "preadv", return_value=read_bytes):
        assert checksums.cached(0, 2 * BLOCK) == expected


def test_only_the_missing_checksums_of_unconverted_regions_are_derived(load):
    volume = load(unconverted={0})
    for offset in (REGION_BYTES - 2 * BLOCK, REGION_BYTES - BLOCK, REGION_BYTES):
        volume.data.write(offset, BLOCK, CONTENT)
    volume.checksums.store_crcs(REGION_BYTES - 2 * BLOCK, BLOCK, OTHER)
    assert volume.checksums.expected(REGION_BYTES - 2 * BLOCK, 3 * BLOCK) == [OTHER, CRC, ZERO_CRC]


def test_the_digests_of_an_old_release_count_until_their_region_is_converted(load, tmp_path):
    write_old_digests(tmp_path / "v.raw", b"log", period=1)
    checksums = load(**TRUNCATED).checksums
    assert (checksums.expected(0, BLOCK), checksums.data_chunks(range(2))) == ([LOST_CRC], {0, 1})
    checksums.unconverted.clear()
    checksums.store(0, BLOCK, CONTENT)
    assert (checksums.regions(SIZE), checksums.data_chunks(range(2))) == ({0}, {0})


@pytest.mark.parametrize(
    ("saved", "expected", "trust"),
    [
        ({}, OTHER, Trust.DAMAGED),
        ({"doubts": {0: Doubt(crc=CRC)}}, OTHER, Trust.DOUBTFUL),
        ({"uncertain": {0}}, OTHER, Trust.DOUBTFUL),
        ({"uncertain": {0}}, CONFLICT_CRC, Trust.DAMAGED),
        ({"uncertain": {0}}, LOST_CRC, Trust.DOUBTFUL),
        ({"uncertain": {0}, "unconverted": {0}}, LOST_CRC, Trust.DAMAGED),
        ({"uncertain": {0}, "unconverted": {0}}, OTHER, Trust.DOUBTFUL),
        ({"uncertain": {0}, "damage": {0: (Problem.CONFLICT, CRC)}}, OTHER, Trust.DAMAGED),
        ({"uncertain": {0}, "damage": {0: (Problem.CHECKSUM, OTHER)}}, OTHER, Trust.DAMAGED),
        ({"uncertain": {0}, "damage": {0: (Problem.UNREADABLE, CRC)}}, OTHER, Trust.DOUBTFUL),
    ],
)
def test_a_mismatch_is_doubtful_only_if_a_crash_explains_it(load, saved, expected, trust):
    assert load(**saved).checksums.judge(0, CRC, expected) is trust


@pytest.mark.parametrize(
    ("saved", "recorded", "certain"),
    [
        ({"uncertain": {2}, "unconverted": {2}}, CRC, CRC),
        ({"uncertain": {0}}, CRC, None),
        ({"doubts": {0: CRASH}}, CRC, None),
        ({"unconverted": {0}}, None, None),
    ],
)
def test_stored_checksums_stand_in_for_their_data_only_without_any_doubt(load, saved, recorded, certain):
    checksums = load(**saved).checksums
    assert (checksums.recorded(0, BLOCK), checksums.certain(0, BLOCK)) == (recorded, certain)
    checksums.close()
    assert checksums.recorded(0, BLOCK) is checksums.certain(0, BLOCK) is None


@pytest.mark.parametrize("is_trim", [False, True])
@pytest.mark.parametrize(("offset", "length"), [(0, BLOCK), (0, 512), (512, 3 * BLOCK)])
def test_a_write_leaves_the_checksums_of_the_resulting_blocks(load, offset, length, is_trim):
    volume = load()
    volume.checksums.write(volume.data.fileno(), offset, length, None if is_trim else b"x" * length, SIZE)
    assert volume.checksums.accepts(0, read_at(volume.data.fileno(), 0, 4 * BLOCK))


def test_a_short_last_block_is_overwritten_without_reading_it_and_a_trim_needs_no_space(load):
    volume, fail = load(), mock.Mock(side_effect=OSError(errno.EIO, "injected"))
    with mock.patch.object(volume_checksums, "read_at", fail):
        volume.checksums.write(volume.data.fileno(), LAST, 1024, b"x" * 1024, SIZE)
    with mock.patch.object(CrcFile, "allocate", fail):
        volume.checksums.write(volume.data.fileno(), REGION_BYTES, BLOCK, None, SIZE)
    assert volume.checksums.accepts(LAST, b"x" * 1024)


@pytest.mark.parametrize(("expected", "problem"), [(CONFLICT_CRC, Problem.CONFLICT), (OTHER, Problem.CHECKSUM)])
def test_a_condemned_block_is_listed_with_its_problem(load, expected, problem):
    volume = load()
    volume.checksums.condemn(0, CRC, expected)
    assert volume.damage.blocks == {0: (problem, CRC)}
