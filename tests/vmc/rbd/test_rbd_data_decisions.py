"""The pure decisions about the volumes and checkpoints of a disk in Ceph."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.storage.rbd.data.checkpoints import MAX_AGE_S, obsolete_snapshots
from plasmacloud.vmc.storage.rbd.data.reading import merged
from plasmacloud.vmc.storage.rbd.data.volume_steps import TrustStore, next_step
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord, RbdSnapshot
from plasmacloud.vmc.storage.shared.ceph.owned_images import planned_image
from plasmacloud.vmc.storage.shared.disks.volume_changes import RemoveVolume, Restore

SPEC = VmSpec(name="web", uuid="u", image="ticker")
IMAGE = replace(planned_image("", "web"), size_bytes=512)
RECORD = DiskRecord(store_id=1, volumes={"": IMAGE, "data": IMAGE})
CHECKPOINT = RbdSnapshot(purpose="checkpoint", volumes={}, is_complete=True)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 8)), max_size=6))
def test_merged_extents_cover_each_byte_once(extents):
    def offsets(ranges):
        return [offset for start, length in ranges for offset in range(start, start + length)]

    assert offsets(merged(extents, 25)) == sorted(set(offsets(extents)) & set(range(25)))


def test_a_deletion_in_a_restored_store_detaches_the_volume_instead():
    deleted = replace(SPEC, volumes=(Volume(name="data", deleted=True),))
    assert next_step(SPEC, RECORD, 1) is None
    assert next_step(deleted, RECORD, 1) == RemoveVolume("data")
    amended = next_step(deleted, RECORD, 2).spec
    assert amended.volumes == (Volume(name="data", size_bytes=512),)
    assert next_step(amended, RECORD, 2) == TrustStore(2)


def test_a_rollback_waits_for_the_fence_and_is_finished_but_never_repeated():
    requested = replace(SPEC, rollback="5:a")
    assert next_step(requested, replace(RECORD, open_generation=1), 1) is None
    assert next_step(SPEC, replace(RECORD, restoring="5:a"), 1) == Restore("5:a")
    assert next_step(requested, replace(RECORD, restored="6:b"), 1).spec == SPEC


@pytest.mark.parametrize(
    ("history", "obsolete"),
    [
        pytest.param("a ba", "", id="the latest backup may have failed"),
        pytest.param("a ba cb", "a", id="a continued backup exists"),
        pytest.param("a ba ca", "b", id="a failed backup was repeated"),
        pytest.param("x a ba cb dc", "ab", id="another destination keeps its checkpoint"),
        pytest.param("a b c d e f g h i", "a", id="the number is limited"),
    ],
)
def test_only_checkpoints_that_a_backup_may_continue_are_kept(history, obsolete):
    snapshots = {entry[0]: replace(CHECKPOINT, since=entry[1:]) for entry in history.split()}
    assert obsolete_snapshots(snapshots, 0) == set(obsolete)


def test_checkpoints_expire_but_snapshots_do_not():
    assert obsolete_snapshots({"a": CHECKPOINT, "b": replace(CHECKPOINT, purpose="snapshot")}, MAX_AGE_S + 1) == {"a"}
