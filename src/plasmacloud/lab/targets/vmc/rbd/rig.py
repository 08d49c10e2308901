"""The rig that inspects the reference VM's disks and snapshot in Ceph."""

import asyncio
import tempfile
from pathlib import Path

from plasmacloud.guests import linux
from plasmacloud.guests.linux.data_volume import VOLUME_NAME, inspect_volume
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.linux.observations import Inspection
from plasmacloud.lab.targets.vmc.linux.reference.observations import SnapshotCopy
from plasmacloud.lab.targets.vmc.linux.reference.rig import ReferenceRig
from plasmacloud.lab.targets.vmc.linux.reference.snapshots import sparse_checksum
from plasmacloud.lab.targets.vmc.rbd.images import ImageSeen, RbdExportSeen, export_image, snapshot_names
from plasmacloud.sandbox.ceph import LocalCeph


class RbdRig(ReferenceRig):
    """A `ReferenceRig` on a layout with Ceph."""

    @property
    def ceph(self) -> LocalCeph:
        assert self.hosts.ceph is not None
        return self.hosts.ceph

    async def _inspect(self, vm: str, at_ns: int) -> list[Inspection]:
        images = self._images(vm)

        def inspect() -> Inspection:
            with tempfile.TemporaryDirectory(dir=self.hosts.data) as directory:
                root, data = (export_image(self.ceph, image, Path(directory, image.name)) for image in images)
                return Inspection(self.trial, vm, names.CEPH, at_ns, linux.inspect_disk(root), inspect_volume(data))

        return [await asyncio.to_thread(inspect)]

    async def _read_snapshots(self, vm: str) -> list[SnapshotCopy]:
        images = self._images(vm)

        def read() -> tuple[int | None, bool]:
            snapshots = {image: snapshot_names(self.ceph, image) for image in images}
            if not all(snapshots.values()):
                return None, False
            with tempfile.TemporaryDirectory(dir=self.hosts.data) as directory:
                root, data = (export_image(self.ceph, it, Path(directory, it.name), snapshots[it][0]) for it in images)
                return sparse_checksum(data, sparse_checksum(root)), not inspect_volume(data).damaged_extents

        return [SnapshotCopy(self.trial, vm, names.CEPH, *await asyncio.to_thread(read))]

    def _images(self, vm: str) -> tuple[ImageSeen, ImageSeen]:
        """Return the images of a running VM's root disk and data volume."""
        export = self.store.newest("exports", vm, RbdExportSeen)
        if export is None or export.rbd is None:
            raise WaitTimeout(f"the store names no RBD images for {vm}")
        return export.rbd.images[""], export.rbd.images[VOLUME_NAME]
