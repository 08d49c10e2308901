"""``/v1/hosts``, ``/v1/pools`` and ``/v1/tasks``."""

from typing import Any

from litestar import Controller, Request, get, post

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import caller_of, needs
from plasmacloud.common.http_api.authentication import check_operator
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
from plasmacloud.vmc.api.callers import certificate_name
from plasmacloud.vmc.model.records import PoolRecord
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service.confirm_dead import confirm_dead
from plasmacloud.vmc.service.host_details import HostDetails, read_host
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus, host_statuses
from plasmacloud.vmc.service.tasks import Task, read_tasks
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.what_if import Outlook, look_ahead

_ORDERS = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class HostRoutes(Controller):
    """The hosts, and what operators order."""

    path = "/v1/hosts"
    tags = ["hosts"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All hosts", responses=refusals(STORE), opt=needs("vm.read"))
    async def list_hosts(self, client: Client) -> list[HostStatus]:
        """By name, with what VMs take of them."""
        return host_statuses(await read_inventory(client))

    @get("/{name:str}", summary="One host", responses=refusals(NOT_FOUND, STORE), opt=needs("vm.read"))
    async def show_host(self, name: str, client: Client) -> HostDetails:
        """With the pools and networks that it reaches, and where its VMs would go if it died now."""
        return await read_host(client, name)

    @get(
        "/{name:str}/what-if",
        summary="If this host died now",
        responses=refusals(NOT_FOUND, STORE),
        opt=needs("vm.read"),
    )
    async def what_if_host_dies(self, name: str, client: Client) -> Outlook:
        """Where each of its VMs would go."""
        return await look_ahead(client, name)

    @post(
        "/{name:str}/drain", status_code=200, summary="Have its VMs leave", responses=_ORDERS, opt=needs("host.drain")
    )
    async def drain_host(self, name: str, client: Client, data: DrainRequest | None = None) -> DrainAnswer:
        """It gets none any more, also when this call is over. Its state says how far that is."""
        was_drained = await hosts.drain(client, name, reason=data.reason if data is not None else "")
        return DrainAnswer(drained=True, was_drained=was_drained)

    @post(
        "/{name:str}/undrain",
        status_code=200,
        summary="Let it take VMs again",
        responses=_ORDERS,
        opt=needs("host.drain"),
    )
    async def undrain_host(self, name: str, client: Client) -> DrainAnswer:
        """Those that have left do not go back by themselves."""
        return DrainAnswer(drained=False, was_drained=await hosts.undrain(client, name))

    @post(
        "/{name:str}/confirm-dead",
        status_code=200,
        summary="Say that it is dead",
        responses=_ORDERS,
        opt=needs("host.confirm-dead"),
    )
    async def confirm_host_dead(
        self, request: Request[Any, Any, Any], name: str, data: DeathRequest, client: Client
    ) -> DeathNote:
        """Its VMs go elsewhere at once. Refused while it is alive."""
        caller = caller_of(request.scope)
        said_by = caller.name if caller is not None else data.operator
        operator = check_operator(said_by, certificate_name(request), data.reason)
        said = await confirm_dead(client, name, operator=operator, reason=data.reason.strip())
        return DeathNote(said.operator, said.reason)


@get(
    "/v1/pools", summary="The pools whose server runs", responses=refusals(STORE), opt=needs("vm.read"), tags=["pools"]
)
async def list_pools(client: Client) -> list[PoolRecord]:
    """With their images."""
    return [*(await read_inventory(client)).pools.values()]


@get(
    "/v1/tasks", summary="Long work that is under way", responses=refusals(STORE), opt=needs("vm.read"), tags=["tasks"]
)
async def list_tasks(client: Client) -> list[Task]:
    """Whoever has ordered it."""
    return await read_tasks(client)
