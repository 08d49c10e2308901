"""Operations on VMs and their devices."""

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.cli.common.cloud.operations.base import CloudAccess, Power, Say, VmResponse
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.operations.api.state import ConsoleLocation
from plasmacloud.vmc.model.configuration import WantedNic
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service import apply, vm_devices, vms
from plasmacloud.vmc.service.apply import Action, Step
from plasmacloud.vmc.service.console_location import VmLocation, locate_vm
from plasmacloud.vmc.service.requests import vm_requests
from plasmacloud.vmc.service.requests.vm_requests import DiskPatch, ImportResult, NewDisk, NewVm, VmChange, VmPatch
from plasmacloud.vmc.service.vm_devices import DiskAnswer

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection, Query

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
        from plasmacloud.vmc.service.importing.transfer import import_vm

        if self._api:
            return await self._api.upload(at("vms", name, "import"), ImportResult, stream, 0, {"dry_run": dry_run})
        return await import_vm(self._client, name, stream, self._tls, dry_run=dry_run)

    async def launch(self, new: NewVm, warn: Say) -> VmSpec:
        if self._api:
            response = await self._api.call("POST", "/v1/vms", VmChange, _without_nulls(new))
            return await self._stored(response, warn, running=new.running)
        return await vm_requests.launch_vm(self._client, new, warn)

    async def power(self, vm: str, action: Power, *, force: bool = False, shutdown_timeout_s: float = 0.0) -> VmSpec:
        if self._api:
            timeout = {"shutdown_timeout": f"{shutdown_timeout_s:.3f}s"} if shutdown_timeout_s else None
            response = await _request_action(
                self._api, vm, action, {"force": True} if force else timeout, repeatable=action != "restart"
            )
            return await self._stored(response, None, **_REQUESTED[action])
        match action:
            case "start":
                return await vms.start(self._client, vm)
            case "stop":
                return await vms.stop(self._client, vm, force=force, shutdown_timeout_s=shutdown_timeout_s)
            case "restart":
                return await vms.restart(self._client, vm, shutdown_timeout_s=shutdown_timeout_s)
            case "pause" | "resume":
                return await vms.pause(self._client, vm, paused=action == "pause")

    async def delete(self, vm: str, *, force: bool) -> VmSpec:
        if self._api:
            response = await self._api.call("DELETE", at("vms", vm), object, query={"force": force})
            # There is no body if the VM is already gone.
            uuid = response.get("uuid") if isinstance(response, dict) else None
            return VmSpec(name=vm, uuid=uuid or "", image="", running=False, deleted=True)
        return await vms.delete(self._client, vm, force=force)

    async def rename(self, vm: str, name: str) -> None:
        from plasmacloud.vmc.service.requests.rename import rename

        if self._api:
            await self._api.call("POST", at("vms", vm, "rename"), object, query={"to": name})
        else:
            await rename(self._client, vm, name)

    async def migrate(self, vm: str, to: str, *, with_disk: bool = False) -> VmSpec:
        if self._api:
            return await self._stored(
                await _request_action(self._api, vm, "migrate", {"to": to, "with_disk": with_disk})
            )
        return await vms.migrate(self._client, vm, to, with_disk=with_disk)

    async def cancel_migration(self, vm: str) -> VmSpec:
        if self._api:
            return await self._stored(await _request_action(self._api, vm, "cancel-migration"))
        return await vms.stay(self._client, vm)

    async def patch(self, vm: str, patch: VmPatch, warn: Say) -> VmSpec:
        if self._api:
            response = await self._api.call("PATCH", at("vms", vm), VmChange, _without_nulls(patch), repeatable=True)
            return await self._stored(response, warn)
        return await vm_requests.patch_vm(self._client, vm, patch, warn)

    async def check_steps(self, steps: list[Step], warn: Say) -> None:
        """Refuse all steps of `plasma vm apply` if the cluster would refuse one."""
        if self._api:
            wanted = {step.vm: _without_nulls(step.wanted) for step in steps}
            for warning in await self._api.call("POST", "/v1/vm-checks", list[str], wanted, repeatable=True):
                warn(warning)
        else:
            await apply.check(self._client, steps, warn)

    async def apply_step(self, step: Step) -> None:
        if self._api:
            if step.action is not Action.NOTHING:
                await self._api.call("PUT", at("vms", step.vm), object, _without_nulls(step.wanted), repeatable=True)
        else:
            await apply.carry_out(self._client, step)

    async def locate(self, vm: str, *, last: bool = False) -> VmLocation:
        if self._api:
            location = await self._api.get(at("vms", vm, "location"), ConsoleLocation, {"last": last})
            address = "the API" if location.reachable else ""
            return VmLocation(location.host, address, location.over, location.screen, network=location.network)
        return await locate_vm(self._client, vm, last=last)

    async def disks(self, vm: str) -> list[DiskAnswer]:
        if self._api:
            return await self._api.get(at("vms", vm, "disks"), list[DiskAnswer])
        return await vm_devices.read_disks(self._client, vm)

    async def add_disk(self, vm: str, new: NewDisk, warn: Say) -> tuple[VmSpec, str]:
        """Add a disk, and also return its name."""
        if self._api:
            response = await self._api.call("POST", at("vms", vm, "disks"), VmChange, new)
            return await self._stored(response, warn), response.device or ""
        return await vm_requests.add_disk(self._client, vm, new, warn)

    async def patch_disk(self, vm: str, disk: str, patch: DiskPatch, warn: Say) -> VmSpec:
        if self._api:
            path = at("vms", vm, "disks", disk)
            return await self._stored(
                await self._api.call("PATCH", path, VmChange, patch, repeatable=not patch.grow_bytes), warn
            )
        return await vm_requests.patch_disk(self._client, vm, disk, patch, warn)

    async def delete_disk(self, vm: str, disk: str) -> None:
        if self._api:
            await self._api.call("DELETE", at("vms", vm, "disks", disk), object)
        else:
            await vm_devices.delete_disk(self._client, vm, disk)

    async def add_nic(self, vm: str, nic: WantedNic) -> tuple[VmSpec, str]:
        """Add a NIC, and also return its name."""
        if self._api:
            response = await self._api.call("POST", at("vms", vm, "nics"), VmChange, nic)
            return await self._stored(response), response.device or ""
        names: list[str] = []
        return await vm_devices.add_nic(self._client, vm, nic, names.append), names[-1]

    async def remove_nic(self, vm: str, nic: str) -> VmSpec:
        if self._api:
            return await self._stored(await self._api.call("DELETE", at("vms", vm, "nics", nic), VmResponse))
        return await vm_devices.remove_nic(self._client, vm, nic)


async def _request_action(
    api: "ApiConnection", vm: str, action: str, query: "Query | None" = None, *, repeatable: bool = False
) -> VmResponse:
    return await api.call("POST", at("vms", vm, action), VmResponse, query=query, repeatable=repeatable)


def _without_nulls(settings: msgspec.Struct) -> dict[str, object]:
    """Leave out the settings that are not given, because a server of an earlier release refuses unknown fields."""
    return {name: value for name, value in msgspec.structs.asdict(settings).items() if value is not None}
