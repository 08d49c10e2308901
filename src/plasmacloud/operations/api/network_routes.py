"""The routes under ``/v1/topology`` for atomic edits, checked traces and the maintenance of OVN."""

from typing import Annotated, Any, Final

from litestar import Controller, delete, get, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem, ProblemKind
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.common.network_model import changes
from plasmacloud.common.network_model.changes import Change
from plasmacloud.common.network_model.routes import DryRun, InProject, Trial
from plasmacloud.operations.api import networks
from plasmacloud.operations.api.networks import EDIT_CONFLICT, EditConflict, PacketTrace, TopologyEdit
from plasmacloud.vmc.api.pool_access import PoolAccess

_OUTDATED: Final = ProblemKind(EDIT_CONFLICT, 409, "A resource has changed since it was read")
_REFUSALS: Final[dict[int, Any]] = refusals(NOT_FOUND, CONFLICT, _OUTDATED, OUTCOME_UNKNOWN, STORE)


class TopologyToolRoutes(Controller):
    """Routes for the topology that span several resources or services."""

    path = "/v1/topology"
    tags = ["networks"]  # noqa: RUF012 - Litestar's convention

    @post(
        "/edits",
        status_code=200,
        summary="Change several resources atomically",
        responses=_REFUSALS,
        opt=lists("network.change"),
        request_max_body_size=2 * changes.MAX_BYTES,
    )
    async def edit_topology(
        self, client: Client, scope: Scope, data: TopologyEdit, trial: Trial = 0, dry_run: DryRun = False
    ) -> Change:
        """Apply the edit if its resources are still as ``before`` has them. Other resources are unaffected."""
        try:
            return await changes.change(
                client,
                lambda now: networks.apply_edit(now, data),
                trial_s=trial,
                dry_run=dry_run,
                actor=actor_of(scope),
            )
        except EditConflict as error:
            raise Problem(_OUTDATED, str(error), hint=error.hint) from None

    @get(
        "/hosts-behind",
        summary="Wait for the hosts to apply a change",
        responses=refusals(STORE),
        opt=lists("network.read"),
    )
    async def list_hosts_behind(
        self,
        client: Client,
        revision: Annotated[int, QueryParameter(name="revision", ge=0, description="The revision of the change.")],
        seconds: Annotated[int, QueryParameter(name="seconds", ge=1, le=30, description="How long to wait.")] = 10,
    ) -> list[str]:
        """Wait until all live hosts have applied the change. Return the hosts that have not, including dead ones."""
        return await changes.hosts_behind(client, revision, seconds)

    @get(
        "/checked-trace",
        summary="Trace a packet, and check the result against OVN",
        responses=refusals(NOT_FOUND, CONFLICT, STORE),
        opt=lists("network.read"),
    )
    async def trace_packet_with_ovn(
        self,
        client: Client,
        pools: PoolAccess,
        scope: Scope,
        source: Annotated[str, QueryParameter(name="from", description="A name or an address.")],
        destination: Annotated[str, QueryParameter(name="to", description="A name or an address.")],
        service: Annotated[str, QueryParameter(name="service", description="tcp/443, udp/53 or icmp.")],
        project: InProject = "",
    ) -> PacketTrace:
        """Explain why a packet is delivered or dropped. No packet is sent."""
        return await networks.trace_packet(client, source, destination, service, project, pools.tls, actor_of(scope))

    @delete("/hosts/{name:str}", summary="Remove a host from OVN", responses=_REFUSALS, opt=needs("host.change"))
    async def remove_ovn_host(self, client: Client, name: str) -> None:
        """Remove a host permanently. If it ran OVN's databases, another host takes its place."""
        await changes.remove_host(client, name)

    @post(
        "/rebuild", status_code=204, summary="Rebuild OVN's databases", responses=_REFUSALS, opt=needs("cluster.change")
    )
    async def rebuild_ovn(self, client: Client) -> None:
        """Rebuild the databases from the store. Traffic may stop for a few seconds."""
        await networks.rebuild_databases(client)
