"""The ``/v1/vms`` routes: read, create, change and control VMs."""

import asyncio
import functools
from typing import Annotated, Any

from litestar import Controller, Response, delete, get, post, put
from litestar.params import HeaderParameter, QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import (
    CONFLICT,
    FORBIDDEN,
    KEY_REUSED,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    STORE,
    UNAUTHENTICATED,
    Problem,
)
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.auth import SECRET
from plasmacloud.vmc.api.bodies import ProjectFilter, VmAnswer, vm_answer
from plasmacloud.vmc.api.vm_actions import GONE, UNDER_WAY, VmActions, Wait, duration_seconds
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import apply
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.convergence import has_applied, has_moved, has_restarted, was_reset
from plasmacloud.vmc.service.protection import Protections, read_protections
from plasmacloud.vmc.service.visibility import visible_inventory
from plasmacloud.vmc.service.vm_devices import find_vm
from plasmacloud.vmc.service.vms.actions import reset
from plasmacloud.vmc.service.vms.logins import GuestLogin, login_of

IdempotencyKey = Annotated[
    str, HeaderParameter(name="Idempotency-Key", required=False, description="Calls with the same key run only once.")
]
OnlyNew = Annotated[
    str, HeaderParameter(name="If-None-Match", required=False, description="With *, an existing VM is not changed.")
]
Force = Annotated[bool, QueryParameter(name="force", description="Power off without a guest shutdown.")]
Purge = Annotated[bool, QueryParameter(name="purge", description="Delete permanently, without the trash.")]
ShutdownTimeout = Annotated[
    str, QueryParameter(name="shutdown_timeout", description="Give the guest at least this long, such as 20m.")
]
WithDisk = Annotated[bool, QueryParameter(name="with_disk", description="Also move the disk, in the background.")]
Throttle = Annotated[bool, QueryParameter(name="throttle", description="Slow a busy guest down rather than give up.")]
Tags = Annotated[list[str] | None, QueryParameter(name="tag", description="A tag that the VM must have.")]
Target = Annotated[str, QueryParameter(name="to", description="Target host. Default: the least loaded one.")]

_REFUSALS = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, KEY_REUSED, OUTCOME_UNKNOWN, STORE)
_ACTION: dict[str, Any] = {"status_code": 200, "responses": UNDER_WAY | _REFUSALS}


class VmRoutes(Controller):
    """Routes for VMs."""

    path = "/v1/vms"
    tags = ["vms"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List VMs", responses=refusals(STORE), opt=lists("vm.read"))
    async def list_vms(
        self, client: Client, scope: Scope, tag: Tags = None, project: ProjectFilter = ""
    ) -> list[VmAnswer]:
        """Return the VMs that the caller may read, or those of them that have every ``tag``, sorted by full name."""
        protections = await read_protections(client)
        vms = visible_inventory(protections.inventory, actor_of(scope), project).vms
        tagged = [vm for vm in vms.values() if vm.has_tags(tag or ())]
        return await asyncio.to_thread(lambda: [vm_answer(vm, protections) for vm in tagged])

    @get("/{name:str}", summary="Get a VM", responses=refusals(NOT_FOUND, STORE), opt=needs("vm.read"))
    async def get_vm(self, name: str, client: Client, orders: VmActions, wait: Wait = "") -> VmAnswer:
        """Return a VM's specification and status. With ``wait``, first wait for it to reach its desired state."""

        async def no_order() -> VmSpec:
            spec = (await _find(client, name))[0].spec
            if spec is None:
                raise vm_service.NoSuchVm(f"{name} is being deleted, or its record cannot be read")
            return spec

        if wait:
            return (await orders.carry_out(name, no_order, wait, changes=False)).content
        return vm_answer(*await _find(client, name))

    @get(
        "/{name:str}/cloud-init",
        summary="Get a VM's cloud-init data",
        responses=refusals(UNAUTHENTICATED, NOT_FOUND, STORE),
        opt=SECRET | needs("vm.read-cloud-init"),
    )
    async def get_cloud_init(self, name: str, client: Client) -> CloudInit:
        """Return the cloud-init data as it was submitted. This requires permission to change the VM."""
        spec = (await _find(client, name))[0].spec
        seed = await stored_seed(client, spec) if spec is not None else None
        if seed is None:
            raise Problem(NOT_FOUND, f"{name} has no cloud-init")
        return seed

    @get(
        "/{name:str}/login",
        summary="List a guest's user and SSH keys",
        responses=refusals(UNAUTHENTICATED, NOT_FOUND, STORE),
        opt=SECRET | needs("vm.read-cloud-init"),
    )
    async def get_login(self, name: str, client: Client) -> GuestLogin:
        """Return what the VM's settings give its guest. A PATCH of the VM changes it."""
        vm = await find_vm(client, name)
        return login_of(vm, await stored_seed(client, vm.spec) if vm.spec else None)

    @put("/{name:str}", summary="Create or update a VM", opt=needs("vm.put"), **_ACTION)
    async def put_vm(
        self,
        name: str,
        data: WantedVm,
        client: Client,
        orders: VmActions,
        scope: Scope,
        only_new: OnlyNew = "",
        wait: Wait = "",
    ) -> Response[VmAnswer]:
        """Set the VM's complete specification. Omitted fields get their defaults, unless they may be null.

        The image and the pool cannot be changed, and disks can only grow. A running VM gets new disk sizes and
        hot-pluggable devices at once, and other hardware at its next start.
        """

        async def order() -> VmSpec:
            inventory = await vm_service.read_inventory(client)
            if only_new == "*" and name in inventory.vms:
                raise Problem(CONFLICT, f"a VM named {name} already exists")
            (step,) = apply.plan({name: data}, inventory)
            if "running" in step.changes or (step.action is apply.Action.LAUNCH and data.running):
                require(scope, "vm.start" if data.running else "vm.stop", name)
            written = await apply.carry_out(client, step)
            there = inventory.vms[name].spec if written is None else written
            assert there is not None, "a no-op step implies that the VM exists"
            return there

        return await orders.carry_out(name, order, wait, has_applied)

    @delete(
        "/{name:str}",
        status_code=202,
        summary="Delete a VM",
        responses=GONE | _REFUSALS,
        opt=needs("vm.delete"),
    )
    async def delete_vm(
        self,
        name: str,
        client: Client,
        orders: VmActions,
        scope: Scope,
        force: Force = False,
        purge: Purge = False,
        wait: Wait = "",
    ) -> Response[VmAnswer | None]:
        """Move a VM that is not running to the trash. With ``force``, a running VM is powered off first.

        If the trash cannot keep the VM, the request is refused with the problem `cannot-undo`, and needs ``purge``.
        """
        if force:
            require(scope, "vm.stop", name)
        order = functools.partial(vm_service.delete, client, name, force=force, purge=purge, actor=actor_of(scope))
        return await orders.delete(name, order, wait)

    @post("/{name:str}/start", summary="Start a VM", opt=needs("vm.start"), **_ACTION)
    async def start_vm(
        self, name: str, client: Client, orders: VmActions, scope: Scope, key: IdempotencyKey = "", wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Start a VM, including one that is paused or has failed too often."""
        if not actor_of(scope).may("vm.resume", name):
            spec = (await _find(client, name))[0].spec
            if spec is not None and spec.paused:
                require(scope, "vm.resume", name)
        return await orders.once(key, "start", name, lambda: vm_service.start(client, name), wait)

    @post("/{name:str}/stop", summary="Stop a VM", opt=needs("vm.stop"), **_ACTION)
    async def stop_vm(
        self,
        name: str,
        client: Client,
        orders: VmActions,
        force: Force = False,
        shutdown_timeout: ShutdownTimeout = "",
        wait: Wait = "",
    ) -> Response[VmAnswer]:
        """Ask the guest to shut down. A guest that takes too long keeps running. With ``force``, power it off."""
        timeout_s = duration_seconds("shutdown_timeout", shutdown_timeout)
        return await orders.carry_out(
            name, lambda: vm_service.stop(client, name, force=force, shutdown_timeout_s=timeout_s), wait
        )

    @post("/{name:str}/restart", summary="Restart a VM", opt=needs("vm.restart"), **_ACTION)
    async def restart_vm(
        self,
        name: str,
        client: Client,
        orders: VmActions,
        key: IdempotencyKey = "",
        shutdown_timeout: ShutdownTimeout = "",
        wait: Wait = "",
    ) -> Response[VmAnswer]:
        """Shut the guest down and start it again, on the same host if it still fits."""
        timeout_s = duration_seconds("shutdown_timeout", shutdown_timeout)
        return await orders.once(
            key,
            "restart",
            name,
            lambda: vm_service.restart(client, name, shutdown_timeout_s=timeout_s),
            wait,
            has_restarted,
        )

    @post("/{name:str}/reset", summary="Reset a VM", opt=needs("vm.restart"), **_ACTION)
    async def reset_vm(
        self, name: str, client: Client, orders: VmActions, key: IdempotencyKey = "", wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Reboot the guest at once, without a shutdown. Its unsaved data is lost."""
        return await orders.once(key, "reset", name, lambda: reset(client, name), wait, was_reset)

    @post("/{name:str}/pause", summary="Pause a VM", opt=needs("vm.pause"), **_ACTION)
    async def pause_vm(self, name: str, client: Client, orders: VmActions, wait: Wait = "") -> Response[VmAnswer]:
        """Pause the VM's CPUs. It keeps its memory and its host."""
        return await orders.carry_out(name, lambda: vm_service.pause(client, name), wait)

    @post("/{name:str}/resume", summary="Resume a VM", opt=needs("vm.resume"), **_ACTION)
    async def resume_vm(self, name: str, client: Client, orders: VmActions, wait: Wait = "") -> Response[VmAnswer]:
        """Resume a paused VM."""
        return await orders.carry_out(name, lambda: vm_service.pause(client, name, paused=False), wait)

    @post("/{name:str}/migrate", summary="Live-migrate a VM", opt=needs("vm.migrate"), **_ACTION)
    async def migrate_vm(
        self,
        name: str,
        client: Client,
        orders: VmActions,
        to: Target = "",
        with_disk: WithDisk = False,
        throttle: Throttle = True,
        key: IdempotencyKey = "",
        wait: Wait = "",
    ) -> Response[VmAnswer]:
        """Move a running VM to another host. If that fails, it keeps running in place and its status says why."""
        what = f"migrate to {to} {with_disk}" + ("" if throttle else " unthrottled")
        return await orders.once(
            key,
            what,
            name,
            lambda: vm_service.migrate(client, name, to, with_disk=with_disk, throttle=throttle),
            wait,
            has_moved,
        )


async def _find(client: Client, name: str) -> tuple[Vm, Protections]:
    """Read a VM, together with the protection status of all VMs. Raises `NoSuchVm`."""
    protections = await read_protections(client)
    vms = protections.inventory.vms
    if name not in vms:
        raise vm_service.no_such_vm(name, vms)
    return vms[name], protections
