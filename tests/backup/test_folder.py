"""The listing, retention and schedule of the backups in a folder."""

import msgspec
import pytest

from plasmacloud.backup.folder import Busy, Folder
from plasmacloud.backup.records import Backup, Trial
from plasmacloud.backup.retention import find_expired
from plasmacloud.base.errors import ConfigError

SECOND = 10**9
GOOD, BAD = Trial(at_ns=0, took_s=1.0), Trial(at_ns=0, took_s=1.0, problem="it has revision 2 only")


def backup(at_s: int, trial: Trial | None = GOOD, name: str = "") -> Backup:
    name = name or f"store-20260101T{at_s:06}Z"
    facts = {"machine": "n1", "release": "0.2.0", "endpoint": "n1:2379", "size_bytes": 4, "sha256": "", "revision": 7}
    return Backup(name=name, taken_ns=at_s * SECOND, keys=1, trial=trial, **facts)


def put(folder: Folder, at_s: int) -> Backup:
    name, draft = folder.draft(at_s * SECOND)
    draft.write_bytes(b"data")
    made = backup(at_s, name=name)
    folder.finish(made, draft)
    return made


def test_only_finished_backups_are_listed(tmp_path) -> None:
    folder = Folder(tmp_path / "made" / "by-us")
    with folder.taking():
        first, second = put(folder, 100), put(folder, 100)
        assert first.name != second.name, "two in a second"
        _, left = folder.draft(200 * SECOND)
        left.write_bytes(b"the machine died here")
    assert {each.name for each in folder.backups()} == {first.name, second.name}
    assert folder.data(first).read_bytes() == b"data"
    with folder.taking():
        folder.remove_drafts()
        assert not left.exists()
    folder.remove(first)
    assert folder.backups() == [second]


def test_a_concurrent_backup_to_the_same_folder_is_refused(tmp_path) -> None:
    folder = Folder(tmp_path)
    with folder.taking(), pytest.raises(Busy), folder.taking():
        pass


def test_an_unreadable_backup_record_is_reported(tmp_path) -> None:
    folder = Folder(tmp_path)
    with folder.taking():
        made = put(folder, 100)
    note = tmp_path / f"{made.name}.json"
    note.write_bytes(msgspec.json.encode(msgspec.structs.replace(made, format=2)))
    with pytest.raises(ConfigError, match="newer release"):
        folder.backups()
    note.write_text("{")
    with pytest.raises(ConfigError, match=made.name):
        folder.backups()


def test_retention_keeps_the_newest_backups_and_the_last_verified_one() -> None:
    kept = [backup(9, BAD), backup(8, None)]
    assert find_expired([backup(1), backup(5), *kept], keep=2) == [backup(1)]
    assert find_expired([backup(1), backup(5), backup(9)], keep=1) == [backup(5), backup(1)]
    assert find_expired(kept, keep=5) == []
