"""The routes ``/v1/hosts`` and ``/v1/what-if``."""

import asyncio
from typing import Annotated, Any

import msgspec
from litestar import Controller, Request, delete, get, patch, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.http_api.authentication import certificate_name, check_operator
from plasmacloud.common.http_api.guard import actor_of, caller_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.vmc.api.bodies import DeathRequest, DrainAnswer
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service.confirm_dead import confirm_dead
from plasmacloud.vmc.service.evacuated_vms import read_evacuated_vms, undrain_and_bring_back
from plasmacloud.vmc.service.headroom import Headroom, VmSize, headroom
from plasmacloud.vmc.service.host_details import HostDetails, read_host
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus, host_statuses
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.requests.host_views import visible_host, visible_outlook
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.what_if import Outlook, simulate_host_loss

_ACTION_RESPONSES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
_ACTION: dict[str, Any] = {"status_code": 200, "responses": _ACTION_RESPONSES}


class HostDrain(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to drain a host. ``reason`` is shown with the host. With ``keep_disks``, only its VMs move."""

    reason: str = ""
    keep_disks: bool = False


class HostChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to change a host. ``tags`` replaces all its tags."""

    tags: tuple[str, ...]


class HostRoutes(Controller):
    """Routes to inspect and manage hosts."""

    path = "/v1/hosts"
    tags = ["hosts"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List hosts", responses=refusals(STORE), opt=lists("vm.read"))
    async def list_hosts(self, client: Client, scope: Scope) -> list[HostStatus]:
        """Return all hosts with their resource usage, sorted by name."""
        return [visible_host(host, actor_of(scope)) for host in host_statuses(await read_inventory(client))]

    @get("/{name:str}", summary="Get a host", responses=refusals(NOT_FOUND, STORE), opt=lists("vm.read"))
    async def show_host(self, name: str, client: Client, scope: Scope) -> HostDetails:
        """Return a host with its reachable pools and networks, and where its VMs would go if it died now."""
        return visible_host(await read_host(client, name), actor_of(scope))

    @get(
        "/{name:str}/what-if",
        summary="Simulate the loss of a host",
        responses=refusals(NOT_FOUND, STORE),
        opt=lists("vm.read"),
    )
    async def what_if_host_dies(self, name: str, client: Client, scope: Scope) -> Outlook:
        """Return where each of the host's VMs would restart if it died now."""
        return visible_outlook(await simulate_host_loss(client, name), actor_of(scope))

    @get(
        "/{name:str}/evacuated-vms",
        summary="List the VMs that a drain has moved away",
        responses=refusals(NOT_FOUND, STORE),
        opt=needs("host.drain"),
    )
    async def list_evacuated_vms(self, name: str, client: Client, scope: Scope) -> list[str]:
        """Return the VMs that the current drain has moved off the host, highest priority first."""
        return [vm for vm in await read_evacuated_vms(client, name) if actor_of(scope).may("vm.read", vm)]

    @patch("/{name:str}", summary="Change a host", responses=_ACTION_RESPONSES, opt=needs("cluster.admin"))
    async def change_host(self, name: str, data: HostChange, client: Client, scope: Scope) -> HostDetails:
        """Set the tags by which VMs require or prefer the host."""
        await hosts.set_tags(client, name, data.tags)
        return visible_host(await read_host(client, name), actor_of(scope))

    @delete("/{name:str}", summary="Remove a host", responses=_ACTION_RESPONSES, opt=needs("host.change"))
    async def remove_host(self, name: str, client: Client) -> None:
        """Remove a host permanently. Refused while it is alive or still has VMs."""
        await hosts.remove(client, name)

    @post("/{name:str}/drain", summary="Drain a host", opt=needs("host.drain"), **_ACTION)
    async def drain_host(self, name: str, client: Client, data: HostDrain | None = None) -> DrainAnswer:
        """Start moving all VMs off the host, and place no new ones on it. The host's state shows the progress."""
        data = data or HostDrain()
        was_drained = await hosts.drain(client, name, reason=data.reason, disks=not data.keep_disks)
        return DrainAnswer(drained=True, was_drained=was_drained)

    @post("/{name:str}/undrain", summary="Undrain a host", opt=needs("host.drain"), **_ACTION)
    async def undrain_host(self, name: str, client: Client, scope: Scope, bring_back: bool = False) -> DrainAnswer:
        """Let the host accept VMs again. ``bring_back`` also starts to return the VMs that the drain has moved."""
        away = await read_evacuated_vms(client, name) if bring_back else ()
        for vm in away:
            actor_of(scope).require("vm.migrate", vm)
        was_drained, remarks = await undrain_and_bring_back(client, name, away)
        return DrainAnswer(drained=False, was_drained=was_drained, remarks=remarks)

    @post("/{name:str}/confirm-dead", summary="Declare a lost host dead", opt=needs("host.confirm-dead"), **_ACTION)
    async def confirm_host_dead(
        self, request: Request[Any, Any, Any], name: str, data: DeathRequest, client: Client
    ) -> DeathNote:
        """Fail the host's VMs over immediately. Refused while the host is alive."""
        caller = caller_of(request.scope)
        said_by = caller.name if caller is not None else data.operator
        operator = check_operator(said_by, certificate_name(request.scope), data.reason)
        said = await confirm_dead(client, name, operator=operator, reason=data.reason.strip())
        return DeathNote(said.operator, said.reason)


@get(
    "/v1/what-if",
    summary="Simulate the loss of each host",
    responses=refusals(STORE),
    opt=lists("vm.read"),
    tags=["hosts"],
)
async def what_if_any_host_dies(client: Client, scope: Scope) -> Outlook:
    """Return whether the cluster would survive the loss of each machine in turn."""
    return visible_outlook(await simulate_host_loss(client), actor_of(scope))


@get(
    "/v1/what-if/add",
    summary="Count the further VMs that fit",
    responses=refusals(CONFLICT, STORE),
    opt=needs("vm.read", project=EVERYWHERE),
    tags=["hosts"],
)
async def what_if_vms_are_added(
    client: Client,
    cpus: Annotated[int, QueryParameter(ge=1, le=1024)] = 1,
    memory_mib: Annotated[int, QueryParameter(ge=1, le=1 << 30)] = 1024,
    disk_bytes: Annotated[int, QueryParameter(ge=0, le=1 << 60)] = 0,
    pool: str = "default",
) -> Headroom:
    """Return how many more VMs of this size fit while any one host may still die, and which resource ends first."""
    size = VmSize(cpus=cpus, memory_mib=memory_mib, disk_bytes=disk_bytes, pool=pool)
    return await asyncio.to_thread(headroom, (await read_protections(client)).losses, size)
