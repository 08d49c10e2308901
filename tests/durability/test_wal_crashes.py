"""The store's write-ahead log, on real files, keeps every acknowledged entry and vote through kills and power cuts."""

import contextlib

import pytest
from log_model import IDENTITY, Contents, contents, entries

from plasmacloud.chainfire.wal_directory import check_link, place_log
from plasmacloud.raft_storage import disk
from plasmacloud.raft_storage.entry import HardState
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_format import LogMark

HISTORY = [
    (HardState(1, 1, 0), entries(1, 2, 1, padding=600)),
    (None, entries(3, 5, 1, padding=500)),
    (HardState(2, 3, 2), []),
    (None, entries(4, 4, 2)),  # A new leader replaces the tail.
    (None, entries(5, 8, 2, padding=700)),
    (HardState(2, 3, 8), entries(9, 9, 2)),
]


def opened(directory):
    return contextlib.closing(Wal.open(directory / "wal", identity=IDENTITY, segment_bytes=4096))


def recovered(directory):
    with opened(directory) as wal:
        return contents(wal)


def record_history(crashes, directory, history):
    expected = Contents(HardState(), LogMark(0, 0, b""), 0, ())
    with crashes.recording(expected), opened(directory) as wal:
        for hard_state, batch in history:
            wal.append_blocking(hard_state, batch)
            kept = expected.entries[: batch[0].index - 1] if batch else expected.entries
            log = (*kept, *(entry.record for entry in batch))
            expected = Contents(hard_state or expected.hard_state, expected.mark, len(log), log)
            crashes.acknowledge(expected)


@pytest.mark.parametrize("has_pwritev2", [True, False])
def test_appends_votes_and_truncations_survive_across_segments(crashes, monkeypatch, has_pwritev2):
    if not has_pwritev2:
        monkeypatch.setattr(disk, "_RWF_DSYNC", 0)
    record_history(crashes, directory := crashes.root / "member", HISTORY)
    assert len(list(directory.glob("wal/*.wal"))) >= 3
    crashes.verify(lambda: recovered(directory))


def test_what_a_restarted_member_has_read_survives_a_later_power_cut(crashes):
    record_history(crashes, crashes.root, HISTORY[:4])
    crashes.verify_restarts(lambda: recovered(crashes.root))


def test_a_torn_tail_does_not_return_behind_later_appends(crashes):
    with opened(crashes.root) as wal:
        wal.append_blocking(*HISTORY[0])
        before = contents(wal)
    (segment,) = crashes.root.glob("wal/*.wal")
    with segment.open("r+b") as file:
        file.seek(3072)
        file.write(b"the rest of a write whose first sector was lost")
    with crashes.recording(before), opened(crashes.root) as wal:
        wal.append_blocking(None, entries(3, 6, 1, padding=700))
        crashes.acknowledge(contents(wal))
    crashes.verify(lambda: recovered(crashes.root))


def test_a_compaction_keeps_the_entries_behind_its_mark(crashes):
    with opened(crashes.root) as wal:
        for index in range(1, 9):
            wal.append_blocking(HardState(1, 1, index), entries(index, index, padding=1200))
        with crashes.recording(before := contents(wal)):
            wal.mark_blocking(7, 1, b"members")
            crashes.acknowledge(before._replace(mark=LogMark(7, 1, b"members"), entries=before.entries[7:]))
    crashes.verify(lambda: recovered(crashes.root))


def test_a_log_survives_its_move_to_another_drive(crashes):
    with opened(directory := crashes.root / "member") as wal:
        wal.append_blocking(*HISTORY[0])
    with crashes.recording(recovered(directory)):
        place_log(directory, crashes.root / "fast")
        with opened(directory) as wal:
            wal.append_blocking(*HISTORY[2])
            crashes.acknowledge(contents(wal))

    def start():
        check_link(directory)
        return recovered(directory)

    crashes.verify(start)


def test_an_append_survives_in_a_segment_whose_name_the_killed_process_had_not_synced(crashes, monkeypatch):
    (crashes.root / "wal").mkdir()
    with crashes.recording(0):
        with monkeypatch.context() as patch:
            patch.setattr(disk.OsDisk, "sync_directory", lambda *_: None)
            recovered(crashes.root)
        with opened(crashes.root) as wal:
            wal.append_blocking(*HISTORY[0])
            crashes.acknowledge(2)
    crashes.verify(lambda: recovered(crashes.root).last_index)
