"""Operations on snapshots, clones and images."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from plasmacloud.cli.common.cloud.operations.base import CloudAccess, Progress, Say, VmResponse
from plasmacloud.cli.common.cloud.transport import COPY_S
from plasmacloud.identity.api_paths import at
from plasmacloud.identity.projects import project_of, relative_name
from plasmacloud.vmc.model.records import VmSpec

if TYPE_CHECKING:
    from plasmacloud.vmc.service.requests.image_requests import ImageUpload, UploadedImages
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus
    from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo


class SnapshotOperations(CloudAccess):
    """The part of `Cloud` that covers snapshots, clones and images."""

    async def snapshots(self, vm: str, *, undo: bool = True) -> "list[SnapshotStatus]":
        from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus

        return await self._api.get(at("vms", vm, "snapshots"), list[SnapshotStatus], {"undo": undo})

    async def delete_snapshot(self, vm: str, name: str, *, purge: bool) -> None:
        await self._api.call("DELETE", at("vms", vm, "snapshots", name), object, query={"purge": purge})

    async def clone(self, vm: str, name: str, snapshot: str, warn: Say, progress: Progress, *, running: bool) -> VmSpec:

        body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "running": running}
        response = await self._api.call(
            "POST", at("vms", vm, "clone"), VmResponse, body, within_s=COPY_S, progress=progress, say=warn
        )
        return await self._stored(response, warn, running=running)

    async def save_image(
        self,
        vm: str,
        name: str,
        snapshot: str,
        disk: str,
        progress: Progress,
        *,
        replace: bool,
        no_cloud_init: bool = False,
    ) -> "tuple[str, ImageInfo]":
        """Make an image of a disk, and return its pool and its description."""
        from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo

        pool = ((await self._api.get(at("vms", vm), dict[str, Any]))["spec"] or {}).get("pool", "")
        body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "disk": disk, "replace": replace}
        body |= {"no_cloud_init": True} if no_cloud_init else {}
        return pool, await self._api.call(
            "POST", at("vms", vm, "image"), ImageInfo, body, within_s=COPY_S, progress=progress
        )

    async def upload_image(self, upload: "ImageUpload", data: AsyncIterator[bytes]) -> "UploadedImages":
        from plasmacloud.vmc.service.requests.image_requests import UploadedImages
        from plasmacloud.vmc.storage.shared.images.protocol import check_image_name

        check_image_name(upload.name)
        query = {field: getattr(upload, field) for field in ("pool", "sha256", "replace", "data_disk", "max_bytes")}
        query |= {"no_cloud_init": True} if upload.no_cloud_init else {}
        return await self._api.upload(at("images", upload.name), UploadedImages, data, upload.size_bytes, query)
