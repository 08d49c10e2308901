"""The harness loses what a drive may lose, and nothing else."""

import os

import pytest

from plasmacloud.base.files.durable_file import sync_directory


def replace(file, data, omitted=""):
    with file.with_name("draft").open("wb", buffering=0) as draft:
        draft.write(data)
        if omitted != "file":
            os.fsync(draft.fileno())
    file.with_name("draft").rename(file)
    if omitted != "directory":
        sync_directory(file.parent)


def record_replacement(crashes, omitted=""):
    (file := crashes.root / "file").write_bytes(b"old")
    with crashes.recording(b"old"):
        replace(file, b"new", omitted)
        crashes.acknowledge(b"new")
    return file


def outcomes(crashes, recover):
    return set(crashes.verify(recover, accepts=lambda *_: True))


def test_a_correct_replacement_recovers_as_the_old_or_the_new_file(crashes):
    assert set(crashes.verify(record_replacement(crashes).read_bytes)) == {b"old", b"new"}


@pytest.mark.parametrize(("omitted", "recovered"), [("file", b""), ("directory", b"old")])
def test_a_missing_sync_is_reported(crashes, omitted, recovered):
    file = record_replacement(crashes, omitted)
    with pytest.raises(AssertionError, match=f"recovered {recovered}"):
        crashes.verify(file.read_bytes)


def test_a_restart_that_relies_on_an_unsynced_rename_is_reported(crashes):
    file = record_replacement(crashes)
    with pytest.raises(AssertionError, match="in the recovery from a kill"):
        crashes.verify_restarts(file.read_bytes)


def test_unsynced_entries_are_lost_in_any_order_and_with_their_synced_contents(crashes):
    with crashes.recording():
        for name in "ab":
            (crashes.root / name).mkdir()
            replace(crashes.root / name / "file", b"data")
    found = outcomes(crashes, lambda: "".join(sorted(it.parent.name for it in crashes.root.glob("*/file"))))
    assert found == {"", "a", "b", "ab"}


def test_a_write_is_torn_at_sectors_and_the_file_keeps_its_inode(crashes):
    (file := crashes.root / "file").write_bytes(b"o" * 4096)
    inode = file.stat().st_ino
    with crashes.recording():
        file.write_bytes(b"n" * 4096)
        crashes.acknowledge(None)
    found = outcomes(crashes, lambda: (file.stat().st_ino, file.read_bytes().count(b"n")))
    assert {(inode, 0), (inode, 4096)} < found <= {(inode, count) for count in range(0, 4097, 512)}
