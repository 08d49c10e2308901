"""Operations on VMs and their devices."""

from collections.abc import AsyncIterator, Mapping
from typing import Final

from plasmacloud.cli.common.cloud.operations.base import CloudAccess, Power, Say, VmResponse
from plasmacloud.identity.api_paths import at
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.settings import WantedNic
from plasmacloud.vmc.service.apply import Action, Step
from plasmacloud.vmc.service.requests.vm_requests import DiskPatch, ImportResult, NewDisk, VmChange
from plasmacloud.vmc.service.vm_devices import DiskAnswer
from plasmacloud.vmc.service.vms.changes import VmPatch
from plasmacloud.vmc.service.vms.creation import NewVm

_REQUESTED: Final[Mapping[Power, Mapping[str, bool]]] = {
    "start": {"running": True, "paused": False},
    "restart": {"running": True, "paused": False},
    "resume": {"running": True, "paused": False},
    "pause": {"running": True, "paused": True},
    "stop": {"running": False},
}


class VmOperations(CloudAccess):
    """The part of `Cloud` that covers VMs and their devices."""

    async def import_vm(self, name: str, stream: AsyncIterator[bytes], *, dry_run: bool) -> ImportResult:
        """Create a stopped VM from a stream of `vmc.service.importing.transfer`."""

        return await self._api.upload(at("vms", name, "import"), ImportResult, stream, 0, {"dry_run": dry_run})

    async def create(self, new: NewVm, warn: Say) -> VmSpec:
        response = await self._api.call("POST", "/v1/vms", VmChange, self._api.settings_body(new))
        return await self._stored(response, warn, running=new.running)

    async def power(self, vm: str, action: Power, *, force: bool = False, shutdown_timeout_s: float = 0.0) -> VmSpec:
        timeout = {"shutdown_timeout": f"{shutdown_timeout_s:.3f}s"} if shutdown_timeout_s else None
        query = {"force": True} if force else timeout
        response = await self._api.call(
            "POST", at("vms", vm, action), VmResponse, query=query, repeatable=action != "restart"
        )
        return await self._stored(response, None, **_REQUESTED[action])

    async def delete(self, vm: str, *, force: bool, purge: bool = False) -> VmSpec:
        response = await self._api.call("DELETE", at("vms", vm), object, query={"force": force, "purge": purge})
        # There is no body if the VM is already gone.
        uuid = response.get("uuid") if isinstance(response, dict) else None
        return VmSpec(name=vm, uuid=uuid or "", image="", running=False, deleted=True)

    async def rename(self, vm: str, name: str) -> None:

        await self._api.call("POST", at("vms", vm, "rename"), object, query={"to": name})

    async def migrate(self, vm: str, to: str, *, with_disk: bool = False, throttle: bool = True) -> VmSpec:
        query = {"to": to, "with_disk": with_disk, "throttle": throttle}
        return await self._stored(await self._api.call("POST", at("vms", vm, "migrate"), VmResponse, query=query))

    async def reset(self, vm: str) -> VmSpec:
        return await self._stored(await self._api.call("POST", at("vms", vm, "reset"), VmResponse))

    async def set_link(self, vm: str, nic: str, *, connected: bool) -> VmSpec:
        path, body = at("vms", vm, "nics", nic), {"connected": connected}
        return await self._stored(await self._api.call("PATCH", path, VmResponse, body, repeatable=True))

    async def cancel_migration(self, vm: str) -> VmSpec:
        return await self._stored(await self._api.call("POST", at("vms", vm, "cancel-migration"), VmResponse))

    async def patch(self, vm: str, patch: VmPatch, warn: Say) -> VmSpec:
        response = await self._api.call(
            "PATCH", at("vms", vm), VmChange, self._api.settings_body(patch), repeatable=True
        )
        return await self._stored(response, warn)

    async def cloud_init(self, vm: str) -> CloudInit:
        return await self._api.get(at("vms", vm, "cloud-init"), CloudInit)

    async def check_steps(self, steps: list[Step], warn: Say) -> None:
        """Refuse all steps of `plasma vm apply` if the cluster would refuse one."""
        wanted = {step.vm: self._api.settings_body(step.wanted) for step in steps}
        for warning in await self._api.call("POST", "/v1/vm-checks", list[str], wanted, repeatable=True):
            warn(warning)

    async def apply_step(self, step: Step) -> None:
        if step.action is not Action.NOTHING:
            await self._api.call(
                "PUT", at("vms", step.vm), object, self._api.settings_body(step.wanted), repeatable=True
            )

    async def disks(self, vm: str) -> list[DiskAnswer]:
        return await self._api.get(at("vms", vm, "disks"), list[DiskAnswer])

    async def add_disk(self, vm: str, new: NewDisk, warn: Say) -> tuple[VmSpec, str]:
        """Add a disk, and also return its name."""
        response = await self._api.call("POST", at("vms", vm, "disks"), VmChange, new)
        return await self._stored(response, warn), response.device or ""

    async def patch_disk(self, vm: str, disk: str, patch: DiskPatch, warn: Say) -> VmSpec:
        path = at("vms", vm, "disks", disk)
        return await self._stored(
            await self._api.call("PATCH", path, VmChange, patch, repeatable=not patch.grow_bytes), warn
        )

    async def add_nic(self, vm: str, nic: WantedNic) -> tuple[VmSpec, str]:
        """Add a NIC, and also return its name."""
        response = await self._api.call("POST", at("vms", vm, "nics"), VmChange, nic)
        return await self._stored(response), response.device or ""

    async def remove_nic(self, vm: str, nic: str) -> VmSpec:
        return await self._stored(await self._api.call("DELETE", at("vms", vm, "nics", nic), VmResponse))
