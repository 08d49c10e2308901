"""The routes ``/v1/hosts``, ``/v1/pools`` and ``/v1/tasks``."""

from typing import Any

from litestar import Controller, Request, get, post

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import caller_of, needs
from plasmacloud.common.http_api.authentication import certificate_name, check_operator
from plasmacloud.common.http_api.problems import (
    CONFLICT,
    FORBIDDEN,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    STORE,
    UNAUTHENTICATED,
    refusals,
)
from plasmacloud.vmc.api.bodies import DeathRequest, DrainAnswer, DrainRequest
from plasmacloud.vmc.model.records import PoolRecord
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service.confirm_dead import confirm_dead
from plasmacloud.vmc.service.host_details import HostDetails, read_host
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus, host_statuses
from plasmacloud.vmc.service.tasks import Task, read_tasks
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.what_if import Outlook, simulate_host_loss

_ACTION_RESPONSES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class HostRoutes(Controller):
    """Routes to inspect and manage hosts."""

    path = "/v1/hosts"
    tags = ["hosts"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List hosts", responses=refusals(STORE), opt=needs("vm.read"))
    async def list_hosts(self, client: Client) -> list[HostStatus]:
        """Return all hosts with their resource usage, sorted by name."""
        return host_statuses(await read_inventory(client))

    @get("/{name:str}", summary="Get a host", responses=refusals(NOT_FOUND, STORE), opt=needs("vm.read"))
    async def show_host(self, name: str, client: Client) -> HostDetails:
        """Return a host with its reachable pools and networks, and where its VMs would go if it died now."""
        return await read_host(client, name)

    @get(
        "/{name:str}/what-if",
        summary="Simulate the loss of a host",
        responses=refusals(NOT_FOUND, STORE),
        opt=needs("vm.read"),
    )
    async def what_if_host_dies(self, name: str, client: Client) -> Outlook:
        """Return where each of the host's VMs would restart if it died now."""
        return await simulate_host_loss(client, name)

    @post(
        "/{name:str}/drain",
        status_code=200,
        summary="Drain a host",
        responses=_ACTION_RESPONSES,
        opt=needs("host.drain"),
    )
    async def drain_host(self, name: str, client: Client, data: DrainRequest | None = None) -> DrainAnswer:
        """Start moving all VMs off the host, and place no new ones on it. The host's state shows the progress."""
        was_drained = await hosts.drain(client, name, reason=data.reason if data is not None else "")
        return DrainAnswer(drained=True, was_drained=was_drained)

    @post(
        "/{name:str}/undrain",
        status_code=200,
        summary="Undrain a host",
        responses=_ACTION_RESPONSES,
        opt=needs("host.drain"),
    )
    async def undrain_host(self, name: str, client: Client) -> DrainAnswer:
        """Let the host accept VMs again. VMs that have left do not return automatically."""
        return DrainAnswer(drained=False, was_drained=await hosts.undrain(client, name))

    @post(
        "/{name:str}/confirm-dead",
        status_code=200,
        summary="Declare a lost host dead",
        responses=_ACTION_RESPONSES,
        opt=needs("host.confirm-dead"),
    )
    async def confirm_host_dead(
        self, request: Request[Any, Any, Any], name: str, data: DeathRequest, client: Client
    ) -> DeathNote:
        """Fail the host's VMs over immediately. Refused while the host is alive."""
        caller = caller_of(request.scope)
        said_by = caller.name if caller is not None else data.operator
        operator = check_operator(said_by, certificate_name(request.scope), data.reason)
        said = await confirm_dead(client, name, operator=operator, reason=data.reason.strip())
        return DeathNote(said.operator, said.reason)


@get("/v1/pools", summary="List online pools", responses=refusals(STORE), opt=needs("vm.read"), tags=["pools"])
async def list_pools(client: Client) -> list[PoolRecord]:
    """Return the pools that have a running server, with their images."""
    return [*(await read_inventory(client)).pools.values()]


@get("/v1/tasks", summary="List running tasks", responses=refusals(STORE), opt=needs("vm.read"), tags=["tasks"])
async def list_tasks(client: Client) -> list[Task]:
    """Return all long-running tasks, regardless of who started them."""
    return await read_tasks(client)
