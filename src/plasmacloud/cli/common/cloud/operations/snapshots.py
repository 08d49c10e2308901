"""Operations on snapshots, clones and images."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from plasmacloud.cli.common.cloud.operations.base import CloudAccess, Progress, Say, VmResponse
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.common.authorization.projects import project_of, relative_name
from plasmacloud.vmc.model.records import VmSpec

if TYPE_CHECKING:
    from plasmacloud.vmc.service.requests.image_requests import ImageUpload, ListedImage, UploadedImages
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus
    from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo


class SnapshotOperations(CloudAccess):
    """The part of `Cloud` that covers snapshots, clones and images."""

    async def snapshots(self, vm: str) -> "list[SnapshotStatus]":
        from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus, list_snapshots

        if self._api:
            return await self._api.get(at("vms", vm, "snapshots"), list[SnapshotStatus])
        return await list_snapshots(self._client, vm)

    async def create_snapshot(self, vm: str, name: str, description: str, progress: Progress) -> "SnapshotStatus":
        from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus, create_snapshot

        if self._api:
            body = {"name": name, "description": description}
            return await self._api.call(
                "POST", at("vms", vm, "snapshots"), SnapshotStatus, body, within_s=self._api.copy_timeout_s
            )
        return await create_snapshot(self._client, vm, name, self._tls, description=description, progress=progress)

    async def delete_snapshot(self, vm: str, name: str) -> None:
        from plasmacloud.vmc.service.snapshots.operations import delete_snapshot

        if self._api:
            await self._api.call("DELETE", at("vms", vm, "snapshots", name), object)
        else:
            await delete_snapshot(self._client, vm, name)

    async def clone(self, vm: str, name: str, snapshot: str, warn: Say, progress: Progress, *, running: bool) -> VmSpec:
        from plasmacloud.vmc.service.snapshots.copies import clone_vm

        if self._api:
            body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "running": running}
            response = await self._api.call(
                "POST", at("vms", vm, "clone"), VmResponse, body, within_s=self._api.copy_timeout_s
            )
            return await self._stored(response, warn, running=running)
        return await clone_vm(
            self._client, vm, name, self._tls, snapshot=snapshot, running=running, warn=warn, progress=progress
        )

    async def move(self, vm: str, pool: str, say: Say, progress: Progress) -> None:
        """Move a VM's disks to another pool."""
        from plasmacloud.vmc.service.moving.operation import move_vm
        from plasmacloud.vmc.service.requests.vm_requests import VmChange

        if self._api:
            path, within_s = at("vms", vm, "move"), self._api.copy_timeout_s
            moved = await self._api.call("POST", path, VmChange, query={"pool": pool}, within_s=within_s)
        else:
            moved = await move_vm(self._client, vm, pool, self._tls, say=say, progress=progress)
        for warning in moved.warnings:
            say(warning)

    async def save_image(
        self, vm: str, name: str, snapshot: str, disk: str, progress: Progress, *, replace: bool
    ) -> "tuple[str, ImageInfo]":
        """Make an image of a disk, and return its pool and its description."""
        from plasmacloud.vmc.service.snapshots.copies import save_image
        from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo

        if self._api:
            pool = ((await self._api.get(at("vms", vm), dict[str, Any]))["spec"] or {}).get("pool", "")
            body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "disk": disk, "replace": replace}
            return pool, await self._api.call(
                "POST", at("vms", vm, "image"), ImageInfo, body, within_s=self._api.copy_timeout_s
            )
        return await save_image(
            self._client, vm, name, self._tls, snapshot=snapshot, disk=disk, replace=replace, progress=progress
        )

    async def images(self, pool: str) -> "list[ListedImage]":
        from plasmacloud.vmc.service.requests.image_requests import ListedImage, list_images

        if self._api:
            return await self._api.get("/v1/images", list[ListedImage], {"pool": pool})
        return await list_images(self._client, pool, self._tls)

    async def upload_image(self, upload: "ImageUpload", data: AsyncIterator[bytes]) -> "UploadedImages":
        from plasmacloud.vmc.service.requests.image_requests import UploadedImages, upload_image

        if self._api:
            query = {field: getattr(upload, field) for field in ("pool", "sha256", "replace", "data_disk", "max_bytes")}
            return await self._api.upload(at("images", upload.name), UploadedImages, data, upload.size_bytes, query)
        return await upload_image(self._client, upload, data, self._tls)

    async def delete_image(self, name: str, pool: str, *, force: bool) -> None:
        from plasmacloud.vmc.service.requests.image_requests import delete_image

        if self._api:
            await self._api.call("DELETE", at("images", name), object, query={"pool": pool, "force": force})
        else:
            await delete_image(self._client, name, pool, self._tls, force=force)
