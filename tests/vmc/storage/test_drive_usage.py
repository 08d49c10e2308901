"""The sizes that a storage server reports for its disks."""

import asyncio
import shutil
from types import SimpleNamespace
from unittest import mock

from plasmacloud.vmc.storage.builtin.drives.usage import UsageMeter
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth


def test_a_deleted_replica_or_snapshot_leaves_the_report_although_the_free_space_is_unchanged(tmp_path):
    volume, snapshot = tmp_path / "disks/web.raw", tmp_path / "snapshots/s1"
    for path in (volume, snapshot / "root.raw", snapshot / "disk"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("web")
    disks, drives = {"web": SimpleNamespace(name="web", volumes=lambda: {"": volume})}, mock.Mock(all=())
    drives.links.scan.side_effect = lambda: {path: path for path in tmp_path.rglob("*.raw")}
    (health := DriveHealth(tmp_path)).update_space()
    meter = UsageMeter(tmp_path, health, drives, disks)

    def reported():
        asyncio.run(meter.refresh())
        (usage,) = meter.report()
        return [*usage.replicas], [*usage.snapshots]

    assert reported() == reported() == (["web"], ["web"])
    assert drives.links.scan.call_count == 1, "an idle server does not rewrite its record"
    volume.unlink()
    disks.clear()
    assert reported() == ([], ["web"])
    shutil.rmtree(snapshot)
    assert reported() == ([], [])
