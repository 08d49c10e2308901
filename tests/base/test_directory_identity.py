"""A known data directory that turns up empty or foreign is refused until the operator accepts it."""

import shutil

import pytest

from plasmacloud.base.files.directories import contents
from plasmacloud.base.files.identity import WrongDirectoryError, accept_replacement, claim, claim_locally


def test_a_directory_from_an_earlier_release_is_adopted_with_its_data(tmp_path):
    (tmp_path / "data").write_text("old")
    identity = claim(tmp_path, "", what="directory")
    assert claim(tmp_path, identity, what="directory") == identity
    assert contents(entry.name for entry in tmp_path.iterdir()) == {"data"}


@pytest.mark.parametrize("mount_point_exists", [True, False])
def test_an_unmounted_disk_is_refused_and_nothing_is_written(tmp_path, mount_point_exists):
    disk, memory = tmp_path / "disk", tmp_path / "memory"
    identity = claim_locally(disk, memory, what="pool directory")
    disk.rename(tmp_path / "unmounted")
    if mount_point_exists:
        disk.mkdir()
    with pytest.raises(WrongDirectoryError, match="now empty or missing") as refused:
        claim_locally(disk, memory, what="pool directory")
    assert f"plasma drive replaced {disk}" in refused.value.hint
    assert disk.exists() == mount_point_exists
    assert not list(tmp_path.glob("disk/*"))
    (tmp_path / "unmounted").rename(disk)
    assert claim_locally(disk, memory, what="pool directory") == identity


def test_a_replacement_is_accepted_once_and_the_old_disk_is_then_refused(tmp_path):
    disk, memory = tmp_path / "disk", tmp_path / "memory"
    old = claim_locally(disk, memory, what="directory")
    disk.rename(tmp_path / "old")
    accept_replacement(disk)
    new = claim_locally(disk, memory, what="directory")
    assert new != old
    assert claim(disk, old, what="directory") == new  # Another machine that mounts it still remembers the old one.
    shutil.rmtree(disk)
    (tmp_path / "old").rename(disk)
    with pytest.raises(WrongDirectoryError, match="not the one that was used before"):
        claim_locally(disk, memory, what="directory")
