"""Fences, claims and deletions in a Ceph pool stop when a precondition fails. These tests need no Ceph."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.vmc.storage.rbd import ownership
from plasmacloud.vmc.storage.rbd.data import disk_cleanup
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.librados import PERMANENT_S, CephError

IMAGE = SimpleNamespace(id="id", name="image", namespace="ns", header="header")


def test_a_cluster_that_loses_the_race_for_a_namespace_is_refused():
    ceph = mock.Mock()
    ceph.config.takeover, ceph.compare_and_swap.return_value = "", False
    ceph.read.side_effect = [None, b'{"store_id": 2}']
    with pytest.raises(ConfigError, match="another cluster"):
        ownership.check_owner(ceph, 1, claim=True)


def test_a_fence_breaks_only_revoked_locks_and_only_after_the_new_map(monkeypatch):
    ceph, old, new = mock.Mock(), SimpleNamespace(address="old/1"), SimpleNamespace(address="new/1")
    ceph.lockers.return_value = [old, new]
    monkeypatch.setattr(fence, "read_blocklist", mock.Mock(side_effect=[{}, {old.address: PERMANENT_S}]))
    asyncio.run(fence.fence_revoked(ceph, SimpleNamespace(revoked=(old.address,), volumes={"": IMAGE})))
    assert [call[0] for call in ceph.mock_calls] == ["command", "wait_for_latest_map", "lockers", "break_lock"]
    assert ceph.break_lock.call_args.args[-1] is old


def test_a_fence_fails_if_the_blocklist_lacks_the_client_afterwards(monkeypatch):
    monkeypatch.setattr(fence, "read_blocklist", lambda _: {})
    with pytest.raises(CephError, match="fence an old client"):
        asyncio.run(fence.fence_revoked(mock.Mock(), SimpleNamespace(revoked=("old/1",), volumes={})))


def test_a_retired_image_is_kept_while_a_snapshot_a_request_or_an_unknown_write_may_need_it():
    def unused(*, usage=(), needs_takeover=False, **snapshots):
        disk = mock.Mock(needs_takeover=needs_takeover, record=SimpleNamespace(retired=(IMAGE,), snapshots=snapshots))
        return disk_cleanup.DiskCleanup(None, usage, disk)._unused_images()

    assert unused() == [IMAGE]
    assert not unused(usage={IMAGE.name})
    assert not unused(needs_takeover=True)
    assert not unused(nightly=SimpleNamespace(volumes={"": SimpleNamespace(image=IMAGE)}))


def test_a_disk_is_not_deleted_while_a_clone_is_copied_from_it(monkeypatch):
    monkeypatch.setattr(disk_cleanup, "read_snapshots", mock.AsyncMock(return_value=[]))
    monkeypatch.setattr(disk_cleanup, "read_uses", mock.AsyncMock(return_value={"s": mock.Mock(cloners=("clone",))}))
    disk = mock.Mock()
    with pytest.raises(PlasmaError, match="clones have been copied"):
        asyncio.run(disk_cleanup.DiskCleanup(None, (), disk).remove_disk())
    disk.writer.assert_not_called()


@pytest.mark.parametrize("obstacle", [None, "rollback requested", "rollback begun", "clone", "request", "replaced"])
def test_a_deleted_snapshot_is_removed_only_by_the_primary_and_only_when_unused(monkeypatch, obstacle):
    async def read_uses(_pool, snapshots):
        use = SimpleNamespace(rollback=obstacle == "rollback requested", cloners=["vm"] if obstacle == "clone" else [])
        return {snapshot.id: use for snapshot in snapshots}

    disk = mock.MagicMock(update=mock.AsyncMock())
    disk.record = SimpleNamespace(
        snapshots={"s": None}, retired=(), restoring="1:s" if obstacle == "rollback begun" else ""
    )
    cleanup = disk_cleanup.DiskCleanup(mock.Mock(), {"s"} if obstacle == "request" else (), disk)
    monkeypatch.setattr(cleanup, "_corrected", lambda snapshot: snapshot)
    monkeypatch.setattr(cleanup, "_obsolete_snapshots", set)
    monkeypatch.setattr(disk_cleanup, "read_uses", read_uses)
    monkeypatch.setattr(disk_cleanup, "delete_snapshot", delete_data := mock.AsyncMock())
    monkeypatch.setattr(disk_cleanup, "swap_snapshot", delete_record := mock.AsyncMock())
    run = cleanup.run([SimpleNamespace(id="s", deleted=True)])
    if obstacle == "replaced":
        disk.update.side_effect = PlasmaError("replaced")
        with pytest.raises(PlasmaError, match="replaced"):
            asyncio.run(run)
    else:
        asyncio.run(run)
    assert delete_data.called == delete_record.called == (obstacle is None)
