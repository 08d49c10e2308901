"""Under disk faults and power loss, the log loses no acknowledged entry and accepts no corrupt one."""

import itertools
import random
import struct
import zlib
from pathlib import Path

import pytest
from fault_disk import SECTOR, FaultDisk, PowerLoss
from hypothesis import given, settings
from hypothesis import strategies as st
from log_model import DIRECTORY, Contents, contents, entries, entry, open_wal, recovered_contents

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.raft_storage.entry import Entry, HardState
from plasmacloud.raft_storage.wal_errors import CorruptLog, UnsupportedFormat, WriteFailed
from plasmacloud.raft_storage.wal_format import GROUP_HEADER_BYTES, encode_group_header, salt_seed
from plasmacloud.raft_storage.wal_recovery import _end_of_content

Step = tuple[HardState | None, list[Entry]]


def segment_paths(disk: FaultDisk) -> list[Path]:
    return sorted(path for path in disk.names if path.name.endswith(".wal"))


def small_log(disk: FaultDisk, *, close: bool = False) -> tuple[Contents, Contents]:
    """Two segments; the last group spans several sectors. Returns the contents without and with that group."""
    wal = open_wal(disk, segment_bytes=4096)
    for i in range(1, 8):
        wal.append_blocking(HardState(1, 3, i - 1), [entry(i)])
    wal.mark_blocking(2, 1, b"conf", keep=2)
    wal.append_blocking(HardState(2, 1, 7), entries(7 + 1, 9, 2))
    before = contents(wal)
    wal.append_blocking(HardState(3, 0xAB << 56, 9), entries(9, 12, 3, padding=300))  # no zeros at its end
    assert len(segment_paths(disk)) == 2
    after = contents(wal)
    if close:
        wal.close()
    disk.kill_process()
    return before, after


def last_group(disk: FaultDisk) -> tuple[Path, int, bytes]:
    """File, offset and bytes of the last group of an unsealed log."""
    path = segment_paths(disk)[-1]
    data = bytes(disk.names[path].data)
    start = data.rfind(b"PGRP")
    payload_bytes = struct.unpack_from("<I", data, start + 24)[0]
    return path, start, data[start : start + GROUP_HEADER_BYTES + payload_bytes]


# --- a process that ends between a write and its sync -----------------------------------------------------------------


def written_and_not_synced(disk: FaultDisk, *, failed: bool) -> Contents:
    """A log whose last group is in memory only. Returns what the next process reads. ``failed``: the sync failed."""
    wal = open_wal(disk, segment_bytes=4096)
    wal.append_blocking(HardState(1, 1, 0), entries(1, 4, 1))
    path = segment_paths(disk)[-1]

    def fault(operation: str, _path: Path) -> None:
        if operation == "fdatasync":
            raise OSError(5, "Input/output error") if failed else PowerLoss

    disk.fault = fault
    with pytest.raises(WriteFailed if failed else PowerLoss):
        wal.append_blocking(HardState(2, 3, 3), entries(4, 6, 2))
    disk.fault = lambda operation, path: None
    if failed:
        disk.names[path].unsynced.clear()  # the pages are clean now, and their contents on no disk
    disk.kill_process()
    found = recovered_contents(disk)
    assert found.hard_state == HardState(2, 3, 3)
    return found


@pytest.mark.parametrize("failed", [False, True], ids=["killed", "sync failed"])
def test_recovery_syncs_the_unsynced_data_that_it_reads(failed: bool) -> None:
    disk = FaultDisk()
    found = written_and_not_synced(disk, failed=failed)
    assert recovered_contents(disk.power_loss(lambda: False)) == found


# --- power loss ------------------------------------------------------------------------------------------------------


def test_every_combination_of_sectors_of_the_last_group_is_all_or_nothing() -> None:
    disk = FaultDisk()
    before, after = small_log(disk)
    path, start, group = last_group(disk)
    sectors = -(-len(group) // SECTOR)
    assert 3 <= sectors <= 5
    whole = 0
    for kept in itertools.product([False, True], repeat=sectors):
        image = disk.copy()
        for number, keep in enumerate(kept):
            if not keep:
                at = start + number * SECTOR
                image.names[path].data[at : at + SECTOR] = bytes(SECTOR)
        found = recovered_contents(image)
        assert found == (after if all(kept) else before)
        whole += found == after
        assert recovered_contents(image) == found  # cutting changes nothing the second time
    assert whole == 1


@pytest.mark.parametrize("rest", ["zeros", "garbage"])
def test_a_last_group_torn_at_any_byte_is_cut(rest: str) -> None:
    disk = FaultDisk()
    before, _ = small_log(disk)
    path, start, group = last_group(disk)
    chance = random.Random(1)
    for cut in range(len(group)):
        image = disk.copy()
        size = len(group) - cut
        image.names[path].data[start + cut : start + len(group)] = (
            bytes(size) if rest == "zeros" else bytes(b ^ chance.randrange(1, 256) for b in group[cut:])
        )
        assert recovered_contents(image) == before


def test_a_torn_tail_is_reported_and_erased() -> None:
    disk = FaultDisk()
    before, _ = small_log(disk)
    path, start, group = last_group(disk)
    disk.names[path].data[start + 100] ^= 1
    wal = open_wal(disk)
    torn = wal.recovery.torn
    assert torn is not None
    assert (torn.file, torn.offset, torn.torn_bytes) == (path.name, start, len(group))
    assert not any(disk.names[path].durable[start + SECTOR :])  # behind the empty group that opening writes
    wal.append_blocking(None, [entry(10, 5)])
    after = contents(wal)
    assert after.entries == (*before.entries, entry(10, 5).record)
    wal.close()
    again = open_wal(disk)
    assert again.recovery.torn is None
    assert contents(again) == after


def test_a_clients_value_that_looks_like_a_group_is_not_taken_for_one() -> None:
    """Otherwise a torn write of such a value would be called corruption, and the member would not start."""
    disk = FaultDisk()
    wal = open_wal(disk)
    wal.append_blocking(None, [entry(1)])
    before = contents(wal)
    fake = encode_group_header(salt_seed(0), 1, 99, 0, 0).ljust(SECTOR, b"\0")
    value = bytes(SECTOR - GROUP_HEADER_BYTES - len(entry(2).record) + len(entry(2).data)) + fake * 3
    path = segment_paths(disk)[0]
    start = 2 * SECTOR  # behind the segment header and the first group
    wal.append_blocking(None, [entry(2, data=value)])
    disk.kill_process()
    data = disk.names[path].data
    assert [at for at in range(start, len(data), SECTOR) if data[at:].startswith(b"PGRP")] == [
        start + n * SECTOR for n in range(4)
    ]
    data[start : start + SECTOR] = bytes(SECTOR)  # the true header is lost, the false ones are there
    assert recovered_contents(disk) == before


# --- altered bytes ---------------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("ending", ["killed", "closed", "killed and opened"])
def test_a_flipped_bit_anywhere_is_refused_or_without_effect(ending: str) -> None:
    """Only inside the last write before a kill may it look like a torn write and be cut."""
    disk = FaultDisk()
    before, after = small_log(disk, close=ending == "closed")
    sealed = ending != "killed"
    if ending == "killed and opened":
        open_wal(disk)
        disk.kill_process()
    path, start, group = last_group(disk)
    refused = cut = harmless = 0
    for target in segment_paths(disk):
        for at in range(len(disk.names[target].data)):
            image = disk.copy()
            image.names[target].data[at] ^= 1 << at % 8
            try:
                found = recovered_contents(image)
            except CorruptLog:
                refused += 1
                continue
            if found == after:
                harmless += 1
            else:
                assert not sealed
                assert found == before
                assert target == path
                assert start <= at < start + len(group)
                cut += 1
    assert refused > 1000
    assert harmless > 1000  # the zeros behind the last group
    assert cut == (0 if sealed else len(group))


def test_damage_in_the_middle_is_refused_with_a_message_to_act_on() -> None:
    disk = FaultDisk()
    small_log(disk)
    path = segment_paths(disk)[0]
    disk.names[path].data[1024 + 40] ^= 0x10
    with pytest.raises(CorruptLog) as caught:
        open_wal(disk)
    assert f"{path}, byte 1024" in str(caught.value)
    assert "a later group follows" in str(caught.value) or "newer segments exist" in str(caught.value)
    assert caught.value.hint is not None
    assert "move this directory away" in caught.value.hint
    assert "last surviving member" in caught.value.hint


def test_an_entry_damaged_after_the_start_is_noticed_when_it_is_read() -> None:
    disk = FaultDisk()
    wal = open_wal(disk, window_bytes=0)
    wal.append_blocking(None, entries(1, 20))
    path, start, _ = last_group(disk)
    disk.names[path].data[start + GROUP_HEADER_BYTES + 26] ^= 1
    assert wal.entries(2, 3, 100) == [entry(2)]
    with pytest.raises(CorruptLog, match="an entry that was acknowledged is damaged"):
        wal.entries(1, 3, 100)


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("remaining", [0, 100, 511, 512, 1500, 4095])
def test_a_truncated_segment_is_refused(victim: int, remaining: int) -> None:
    disk = FaultDisk()
    small_log(disk)
    path = segment_paths(disk)[victim]
    del disk.names[path].data[remaining:]
    with pytest.raises(CorruptLog, match=r"truncated|the file ends|header"):
        open_wal(disk)


def three_segments() -> FaultDisk:
    disk = FaultDisk()
    wal = open_wal(disk, segment_bytes=4096)
    for i in range(1, 20):
        wal.append_blocking(HardState(1, 1, i), [entry(i)])
    assert len(segment_paths(disk)) == 3
    disk.kill_process()
    return disk


@pytest.mark.parametrize(("victim", "message"), [(0, "is missing"), (1, "is missing")])
def test_a_missing_segment_is_refused(victim: int, message: str) -> None:
    disk = three_segments()
    del disk.names[segment_paths(disk)[victim]]
    with pytest.raises(CorruptLog, match=message):
        open_wal(disk)


def test_a_missing_newest_segment_cannot_be_noticed_by_one_member_alone() -> None:
    """Documents the limit: a whole suffix that vanished looks like a log that ended earlier."""
    disk = three_segments()
    del disk.names[segment_paths(disk)[2]]
    assert 0 < open_wal(disk).last_index() < 19


def test_the_lost_end_of_an_older_segment_is_noticed() -> None:
    disk = three_segments()
    path = segment_paths(disk)[0]
    data = disk.names[path].data
    start = data.rfind(b"PGRP")
    data[start:] = bytes(len(data) - start)
    with pytest.raises(CorruptLog, match="groups are missing or damaged"):
        open_wal(disk)


def test_a_segment_from_another_place_is_refused() -> None:
    disk = three_segments()
    first, second, _ = segment_paths(disk)
    disk.names[second] = disk.names[first]
    with pytest.raises(CorruptLog, match="renamed or copied"):
        open_wal(disk)


def test_half_prepared_segments_are_removed_and_other_files_left_alone() -> None:
    disk = three_segments()
    disk.create(DIRECTORY / "prepare-3.tmp").pwritev([b"half"], 0)
    disk.create(DIRECTORY / "notes.txt").pwritev([b"the operator's"], 0)
    assert recovered_contents(disk).last_index == 19
    assert DIRECTORY / "prepare-3.tmp" not in disk.names
    assert DIRECTORY / "notes.txt" in disk.names


def test_a_newer_format_is_refused_without_calling_it_damage() -> None:
    disk = FaultDisk()
    open_wal(disk).close()
    data = disk.names[segment_paths(disk)[0]].data
    struct.pack_into("<I", data, 12, 2)
    size_bytes = struct.unpack_from("<I", data, 16)[0]
    struct.pack_into("<I", data, 8, zlib.crc32(data[12:size_bytes]))
    with pytest.raises(UnsupportedFormat, match="format 2"):
        open_wal(disk)


@given(st.binary(max_size=3000))
@settings(deadline=None)
def test_a_file_of_garbage_is_refused(garbage: bytes) -> None:
    disk = FaultDisk()
    disk.create(DIRECTORY / "0000000001.wal").pwritev([garbage], 0)
    with pytest.raises((StorageError, ConfigError)):
        open_wal(disk)


# --- failing operations ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("operation", ["pwritev", "fdatasync"])
def test_a_failed_write_or_sync_stops_the_log_permanently(operation: str) -> None:
    disk = FaultDisk()
    wal = open_wal(disk)
    wal.append_blocking(None, entries(1, 5))
    calls = 0

    def fault(name: str, path: Path) -> None:
        nonlocal calls
        calls += 1
        if name == operation and calls < 10:
            raise OSError(5, "Input/output error")

    disk.fault = fault
    with pytest.raises(WriteFailed, match="Input/output error"):
        wal.append_blocking(None, [entry(6)])
    disk.fault = lambda name, path: None  # the disk "works" again
    tried = len(disk.operations)
    for _ in range(3):
        with pytest.raises(WriteFailed, match="Input/output error"):
            wal.append_blocking(None, [entry(7)])
    wal.close()
    assert [name for name, _ in disk.operations[tried:] if name != "close"] == []


def test_failing_reads_during_recovery_are_reported_as_such() -> None:
    disk = FaultDisk()
    small_log(disk)

    def fault(name: str, path: Path) -> None:
        if name == "pread":
            raise OSError(5, "Input/output error")

    image = disk.copy()
    image.fault = fault
    with pytest.raises(StorageError, match="Input/output error"):
        open_wal(image)
    image.fault = lambda name, path: None
    assert recovered_contents(image).last_index == 12


def test_an_unknown_record_kind_is_refused_instead_of_truncated() -> None:
    """The newer version acknowledged the record, so truncating it would lose data."""
    disk = FaultDisk()
    open_wal(disk).append_blocking(HardState(1, 7, 0), [entry(1), entry(2)])
    disk.kill_process()  # nothing follows the last group
    file = disk.names[segment_paths(disk)[0]]
    known = entry(2).record
    body = known[4:24] + b"\x09" + known[25:]  # the same record, of a kind that does not exist yet
    at = file.data.index(known)
    file.data[at : at + len(known)] = zlib.crc32(body).to_bytes(4, "little") + body
    before = bytes(file.data)
    with pytest.raises(UnsupportedFormat, match="kind 0x9, which this version of PlasmaCloud does not know") as refused:
        open_wal(disk)
    assert "newer version" in str(refused.value.hint)
    assert bytes(file.data) == before


@given(st.binary(max_size=40), st.integers(0, 70_000), st.integers(0, 50))
def test_the_end_of_content_ignores_trailing_zeros(content: bytes, zeros: int, start: int) -> None:
    data = bytes(start) + content + bytes(zeros)
    assert _end_of_content(data, start) == start + len(content.rstrip(b"\0"))
