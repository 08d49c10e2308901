"""The routes that create a VM, or change a part of one without replacing the rest.

Each answers as soon as the change is stored. ``GET /v1/vms/NAME?wait=30s`` then waits for its effect.
"""

import functools
from typing import Any

from litestar import Request, Response, patch, post
from litestar.openapi.datastructures import ResponseSpec
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, INVALID, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import lists, needs, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.vmc.api.vm_actions import VmActions, Wait
from plasmacloud.vmc.model.settings import WantedNic
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import apply, vm_devices, vms
from plasmacloud.vmc.service.convergence import has_devices
from plasmacloud.vmc.service.requests import vm_requests
from plasmacloud.vmc.service.requests.vm_requests import DiskPatch, NewDisk, VmChange
from plasmacloud.vmc.service.vms import creation
from plasmacloud.vmc.service.vms.changes import VmPatch
from plasmacloud.vmc.service.vms.creation import NewVm

MAX_CHECKED_VMS = 5000
_MAX_CHECKED_OBJECTS = 40 * MAX_CHECKED_VMS
_REFUSALS = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
_CHANGE: dict[str, Any] = {"responses": _REFUSALS, "tags": ["vms"]}
_PENDING = {202: ResponseSpec(VmChange, generate_examples=False, description="The guest does not have the change yet.")}


@post("/v1/vms", summary="Create a VM", opt=lists("vm.put"), **_CHANGE)
async def create_vm(data: NewVm, client: Client, scope: Scope) -> VmChange:
    """Create a VM, unless one of that name exists."""
    require(scope, "vm.put", data.name)
    if data.running:
        require(scope, "vm.start", data.name)
    warnings: list[str] = []
    spec = await creation.create_vm(client, data, warnings.append)
    return VmChange(name=spec.name, uuid=spec.uuid, warnings=warnings)


@patch("/v1/vms/{name:str}", summary="Change some settings of a VM", opt=needs("vm.put"), **_CHANGE)
async def patch_vm(name: str, data: VmPatch, client: Client) -> VmChange:
    """Change the given settings, and keep all others, including those that another request changes meanwhile."""
    warnings: list[str] = []
    spec = await vm_requests.patch_vm(client, name, data, warnings.append)
    return VmChange(name=name, uuid=spec.uuid, warnings=warnings)


@post("/v1/vms/{name:str}/disks", summary="Add a disk", opt=needs("vm.put"), **_CHANGE)
async def add_disk(name: str, data: NewDisk, client: Client) -> VmChange:
    """Add a disk. An existing disk is never replaced."""
    warnings: list[str] = []
    spec, disk = await vm_requests.add_disk(client, name, data, warnings.append)
    return VmChange(name=name, uuid=spec.uuid, device=disk, warnings=warnings)


@patch(
    "/v1/vms/{name:str}/disks/{disk:str}",
    summary="Grow, attach or detach a disk",
    opt=needs("vm.put"),
    **_CHANGE | {"responses": _REFUSALS | _PENDING},
)
async def patch_disk(
    name: str, disk: str, data: DiskPatch, client: Client, orders: VmActions, wait: Wait = ""
) -> Response[VmChange]:
    """Make one change to an existing disk. The root disk is called ``root``."""
    warnings: list[str] = []
    order = functools.partial(vm_requests.patch_disk, client, name, disk, data, warnings.append)
    if not wait:
        return Response(VmChange(name=name, uuid=(await order()).uuid, warnings=warnings))
    answer = await orders.carry_out(name, order, wait, has_devices)
    vm = answer.content
    warnings += [vm.status.reason] if answer.status_code == 202 and vm.status.reason else []
    warnings += ["The guest gets the change at its next start"] if "disks" in vm.status.needs_restart else []
    return Response(VmChange(name=name, uuid=vm.uuid or "", warnings=warnings), status_code=answer.status_code)


@post("/v1/vms/{name:str}/nics", summary="Add a NIC", opt=needs("vm.put"), **_CHANGE)
async def add_nic(name: str, data: WantedNic, client: Client) -> VmChange:
    """Add a NIC in the first free slot."""
    names: list[str] = []
    spec = await vm_devices.add_nic(client, name, data, names.append)
    return VmChange(name=name, uuid=spec.uuid, device=names[-1])


@post(
    "/v1/vms/{name:str}/cancel-migration",
    status_code=200,
    summary="Cancel a live migration",
    opt=needs("vm.migrate"),
    **_CHANGE,
)
async def cancel_migration(name: str, client: Client) -> VmChange:
    """Keep a migrating VM on its host, unless the switchover has already happened."""
    return VmChange(name=name, uuid=(await vms.stay(client, name)).uuid)


async def _limit_objects(request: Request[Any, Any, Any]) -> None:
    """Refuse a body before it is decoded, because an empty object then takes a hundred times its size."""
    body = await request.body()
    if body.count(b"{") + body.count(b"[") > _MAX_CHECKED_OBJECTS:
        raise Problem(INVALID, "the request has too many objects and lists", hint="split the file")


@post(
    "/v1/vm-checks",
    status_code=200,
    summary="Check a set of VMs",
    request_max_body_size=16 << 20,
    before_request=_limit_objects,
    opt=lists("vm.put"),
    **_CHANGE,
)
async def check_vms(data: dict[str, WantedVm], client: Client, scope: Scope) -> list[str]:
    """Check that a PUT of each VM would be accepted, and that all fit together. Return the warnings.

    Nothing is changed.
    """
    current_notes().dry_run = True
    if len(data) > MAX_CHECKED_VMS:
        raise Problem(INVALID, f"a request can check at most {MAX_CHECKED_VMS} VMs", hint="split the file")
    for name in data:
        require(scope, "vm.put", name)
    steps = list(apply.plan(data, await vms.read_inventory(client)))
    for step in steps:
        if "running" in step.changes or (step.action is apply.Action.LAUNCH and step.wanted.running):
            require(scope, "vm.start" if step.wanted.running else "vm.stop", step.vm)
    warnings: list[str] = []
    await apply.check(client, steps, warnings.append)
    return warnings
