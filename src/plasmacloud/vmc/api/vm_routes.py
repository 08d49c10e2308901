"""``/v1/vms``: what there is, what is wanted, and orders."""

from typing import Annotated

from litestar import Controller, Response, delete, get, post, put
from litestar.params import HeaderParameter, QueryParameter

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import needs
from plasmacloud.common.http_api.problems import (
    CONFLICT,
    FORBIDDEN,
    KEY_REUSED,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    STORE,
    UNAUTHENTICATED,
    Problem,
    refusals,
)
from plasmacloud.vmc.api.bodies import VmAnswer, vm_answer
from plasmacloud.vmc.api.callers import SECRET
from plasmacloud.vmc.api.vm_actions import GONE, UNDER_WAY, Orders, Wait
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service import apply
from plasmacloud.vmc.service import vms as catalogue
from plasmacloud.vmc.service.convergence import has_moved
from plasmacloud.vmc.service.protection import Protections, read_protections

IdempotencyKey = Annotated[
    str, HeaderParameter(name="Idempotency-Key", required=False, description="The same call twice is done once.")
]
Force = Annotated[bool, QueryParameter(name="force", description="Cut the power instead of asking the guest.")]
WithDisk = Annotated[bool, QueryParameter(name="with_disk", description="Its disk follows, which is not waited for.")]
Target = Annotated[str, QueryParameter(name="to", description="The host; without it, the one with most room.")]

_REFUSALS = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, KEY_REUSED, OUTCOME_UNKNOWN, STORE)
_ORDERS = UNDER_WAY | _REFUSALS


class VmRoutes(Controller):
    """The VMs, and each by its name."""

    path = "/v1/vms"
    tags = ["vms"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All VMs", responses=refusals(STORE), opt=needs("vm.read"))
    async def list_vms(self, client: Client) -> list[VmAnswer]:
        """By name."""
        protections = await read_protections(client)
        return [vm_answer(vm, protections) for vm in protections.inventory.vms.values()]

    @get("/{name:str}", summary="One VM", responses=refusals(NOT_FOUND, STORE), opt=needs("vm.read"))
    async def get_vm(self, name: str, client: Client, orders: Orders, wait: Wait = "") -> VmAnswer:
        """What is wanted of it, and how it is. With ``wait``: once it is so, or when the time is over."""

        async def no_order() -> VmSpec:
            spec = (await _find(client, name))[0].spec
            if spec is None:
                raise catalogue.NoSuchVm(f"{name} is being deleted, or its record cannot be read")
            return spec

        if wait:
            return (await orders.carry_out(name, no_order, wait)).content
        return vm_answer(*await _find(client, name))

    @get(
        "/{name:str}/cloud-init",
        summary="What its guest is told at its first boot",
        responses=refusals(UNAUTHENTICATED, NOT_FOUND, STORE),
        opt=SECRET | needs("vm.read-cloud-init"),
    )
    async def get_cloud_init(self, name: str, client: Client) -> CloudInit:
        """As it was put. For those who may change the VM."""
        spec = (await _find(client, name))[0].spec
        seed = await stored_seed(client, spec) if spec is not None else None
        if seed is None:
            raise Problem(NOT_FOUND, f"{name} has no cloud-init")
        return seed

    @put(
        "/{name:str}",
        status_code=200,
        summary="Make a VM, or change it to be so",
        responses=_ORDERS,
        opt=needs("vm.put"),
    )
    async def put_vm(
        self, name: str, data: WantedVm, client: Client, orders: Orders, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """The whole of what is wanted: fields that are left out have their defaults.

        Image, pool and size of the disk are for good. Another size of a VM that runs holds from its next start on.
        """

        async def order() -> VmSpec:
            inventory = await catalogue.read_inventory(client)
            (step,) = apply.plan({name: data}, inventory)
            written = await apply.carry_out(client, step)
            there = inventory.vms[name].spec if written is None else written
            assert there is not None, "there is nothing to do about it only if it is there"
            return there

        return await orders.carry_out(name, order, wait)

    @delete(
        "/{name:str}",
        status_code=202,
        summary="Delete a VM with its disk, for good",
        responses=GONE | _REFUSALS,
        opt=needs("vm.delete"),
    )
    async def delete_vm(
        self, name: str, client: Client, orders: Orders, force: Force = False, wait: Wait = ""
    ) -> Response[VmAnswer | None]:
        """One that does not run; with ``force`` any."""
        return await orders.delete(name, lambda: catalogue.delete(client, name, force=force), wait)

    @post("/{name:str}/start", status_code=200, summary="Let it run", responses=_ORDERS, opt=needs("vm.start"))
    async def start_vm(
        self, name: str, client: Client, orders: Orders, key: IdempotencyKey = "", wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Also one that is paused, or has failed too often."""
        return await orders.once(key, "start", name, lambda: catalogue.start(client, name), wait)

    @post(
        "/{name:str}/stop",
        status_code=200,
        summary="Ask the guest to shut down",
        responses=_ORDERS,
        opt=needs("vm.stop"),
    )
    async def stop_vm(
        self, name: str, client: Client, orders: Orders, force: Force = False, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """With ``force``: cut its power."""
        return await orders.carry_out(name, lambda: catalogue.stop(client, name, force=force), wait)

    @post(
        "/{name:str}/restart",
        status_code=200,
        summary="Have it shut down and start anew",
        responses=_ORDERS,
        opt=needs("vm.restart"),
    )
    async def restart_vm(
        self, name: str, client: Client, orders: Orders, key: IdempotencyKey = "", wait: Wait = ""
    ) -> Response[VmAnswer]:
        """On its host, if there is room."""
        return await orders.once(key, "restart", name, lambda: catalogue.restart(client, name), wait)

    @post("/{name:str}/pause", status_code=200, summary="Stop its processors", responses=_ORDERS, opt=needs("vm.pause"))
    async def pause_vm(self, name: str, client: Client, orders: Orders, wait: Wait = "") -> Response[VmAnswer]:
        """It keeps its memory and its host."""
        return await orders.carry_out(name, lambda: catalogue.pause(client, name), wait)

    @post(
        "/{name:str}/resume",
        status_code=200,
        summary="Let a paused VM go on",
        responses=_ORDERS,
        opt=needs("vm.resume"),
    )
    async def resume_vm(self, name: str, client: Client, orders: Orders, wait: Wait = "") -> Response[VmAnswer]:
        """Where it was."""
        return await orders.carry_out(name, lambda: catalogue.pause(client, name, paused=False), wait)

    @post(
        "/{name:str}/migrate",
        status_code=200,
        summary="Move it to another host while it runs",
        responses=_ORDERS,
        opt=needs("vm.migrate"),
    )
    async def migrate_vm(
        self,
        name: str,
        client: Client,
        orders: Orders,
        to: Target = "",
        with_disk: WithDisk = False,
        key: IdempotencyKey = "",
        wait: Wait = "",
    ) -> Response[VmAnswer]:
        """If that is not possible it runs on where it is, and its status says why."""
        what = f"migrate to {to} {with_disk}"
        return await orders.once(
            key, what, name, lambda: catalogue.migrate(client, name, to, with_disk=with_disk), wait, has_moved
        )


async def _find(client: Client, name: str) -> tuple[Vm, Protections]:
    """A VM among all there is. Raises `NoSuchVm`."""
    protections = await read_protections(client)
    vms = protections.inventory.vms
    if name not in vms:
        raise catalogue.no_such_vm(name, vms)
    return vms[name], protections
