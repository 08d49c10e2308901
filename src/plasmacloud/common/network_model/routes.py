"""HTTP routes for each kind of network resource (``/v1/networks``, ``/v1/routers``, ...) and ``/v1/topology``."""

from typing import Annotated, Any, Final

import msgspec
from litestar import Controller, Router, delete, get, patch, post, put
from litestar.params import HeaderParameter, QueryParameter
from litestar.types import Scope

from plasmacloud.base.patches import patch_type, patched
from plasmacloud.base.problems import (
    CONFLICT,
    FORBIDDEN,
    INVALID,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    STORE,
    UNAUTHENTICATED,
    Problem,
)
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import answer_refusals, refusals
from plasmacloud.common.network_model.changes import Change, change, end_trial
from plasmacloud.common.network_model.errors import InvalidNetwork, UnknownName
from plasmacloud.common.network_model.health import MemberHealth, NetworkHealth, balancer_health, judge_networks
from plasmacloud.common.network_model.records import HostStatus
from plasmacloud.common.network_model.rules import normalized
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.trace import Step, make_packet, trace
from plasmacloud.common.network_model.visibility import visible_state
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE

answer_network_refusal = answer_refusals({InvalidNetwork: INVALID, UnknownName: NOT_FOUND})

Trial = Annotated[
    int,
    QueryParameter(
        name="trial",
        ge=0,
        le=3600,
        description="Seconds to confirm a change that blocks SSH. Default: no rollback.",
    ),
]
DryRun = Annotated[bool, QueryParameter(name="dry_run", description="Only report what would change.")]
Project = Annotated[
    str, QueryParameter(name="project", description="Only this project. Default: all that you may see.")
]
InProject = Annotated[str, QueryParameter(name="project", description="The project of plain names. Default: default.")]
OnlyNew = Annotated[
    str,
    HeaderParameter(name="If-None-Match", required=False, description="With *, an existing resource is not changed."),
]

_KNOWN: Final = (UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, STORE)
_READ: Final[dict[str, Any]] = {"responses": refusals(*_KNOWN), "opt": needs("network.read"), "tags": ["networks"]}
_WRITE: Final = _READ | {
    "responses": refusals(*_KNOWN, OUTCOME_UNKNOWN),
    "opt": needs("network.change"),
    "status_code": 200,
}
_READ_ANY: Final = _READ | {"opt": lists("network.read")}
_WRITE_ANY: Final = _WRITE | {"opt": lists("network.change")}
_PATHS: Final = {"group": "security-groups", "floating": "floating-addresses", "balancer": "load-balancers"}


class TopologyStatus(msgspec.Struct, frozen=True):
    """The status of the networks. A host has applied a change once its revision is at least that of the change."""

    health: NetworkHealth
    on_trial: bool
    hosts: dict[str, HostStatus]
    balancers: dict[str, dict[str, MemberHealth]] = {}


async def _visible(client: Client, scope: Scope, project: str = "") -> NetworkState:
    return visible_state(await read_state(client), actor_of(scope), project)


class TopologyRoutes(Controller):
    """Routes for the topology as a whole."""

    path = "/v1/topology"

    @get("/", summary="Get the whole topology", **_READ_ANY)
    async def get_topology(self, client: Client, scope: Scope, project: Project = "") -> Topology:
        """Return the topology in effect, including an unconfirmed change."""
        return (await _visible(client, scope, project)).topology

    @put("/", summary="Replace the whole topology", **_WRITE_ANY)
    async def put_topology(
        self,
        client: Client,
        scope: Scope,
        data: Topology,
        trial: Trial = 0,
        dry_run: DryRun = False,
        project: InProject = "",
    ) -> Change:
        """Replace the resources of the project, and of any other that the request mentions, atomically.

        Their resources that are not in the request are deleted.
        """
        actor, own = actor_of(scope), project or DEFAULT_PROJECT
        if own == EVERYWHERE:
            raise InvalidNetwork("name one project")
        actor.require_in("network.change", own)
        return await change(client, lambda now: now.replacing(data, own), trial_s=trial, dry_run=dry_run, actor=actor)

    @post("/confirm", summary="Confirm the pending change", **_WRITE_ANY)
    async def confirm_topology(self, client: Client, scope: Scope, project: Project = "") -> Change:
        """Keep the unconfirmed change. This must be called before its trial period expires."""
        return await end_trial(client, keep=True, actor=actor_of(scope), project=project or None)

    @post("/revert", summary="Roll back the pending change", **_WRITE_ANY)
    async def revert_topology(self, client: Client, scope: Scope, project: Project = "") -> Change:
        """Roll the unconfirmed change back without waiting for its trial period to expire."""
        return await end_trial(client, keep=False, actor=actor_of(scope), project=project or None)

    @get("/status", summary="Get the status of OVN on each host", **_READ_ANY)
    async def get_topology_status(self, client: Client, scope: Scope) -> TopologyStatus:
        """Return the network health, each live host's report, and the state of each load balancer's members."""
        state = await _visible(client, scope)
        health = judge_networks(state)
        balancers = balancer_health(state) if health.knows_members else {}
        return TopologyStatus(health, state.on_trial, state.statuses, balancers)

    @get("/trace", summary="Explain why a packet is delivered or dropped", **_READ_ANY)
    async def trace_packet(
        self,
        client: Client,
        scope: Scope,
        source: Annotated[str, QueryParameter(name="from", description="A name or an address.")],
        destination: Annotated[str, QueryParameter(name="to", description="A name or an address.")],
        service: Annotated[str, QueryParameter(name="service", description="tcp/443, udp/53 or icmp.")],
        project: InProject = "",
    ) -> list[Step]:
        """Trace a packet. It is delivered if it passes the last step."""
        state = await _visible(client, scope)
        return trace(state, make_packet(state, source, destination, service, project or DEFAULT_PROJECT))


def _routes_of(kind: str, described: Any) -> Router:
    path = _PATHS.get(kind, f"{kind}s")
    words = path.replace("-", " ")
    changes: Any = patch_type(described)

    @get("/", summary=f"List {words}", operation_id=f"list_{kind}s", **_READ_ANY)
    async def list_all(client: Client, scope: Scope, project: Project = "") -> dict[str, described]:
        """Return all resources of this kind, by full name."""
        return (await _visible(client, scope, project)).topology.of(kind)

    @get("/{name:str}", summary=f"Get one of the {words}", operation_id=f"get_{kind}", **_READ)
    async def get_one(client: Client, scope: Scope, name: str) -> described:
        """Return the resource as currently in effect."""
        return (await _visible(client, scope)).topology.find(kind, name)

    @put("/{name:str}", summary=f"Create or replace one of the {words}", operation_id=f"put_{kind}", **_WRITE)
    async def put_one(
        client: Client,
        scope: Scope,
        name: str,
        data: described,
        trial: Trial = 0,
        dry_run: DryRun = False,
        only_new: OnlyNew = "",
    ) -> Change:
        """Create or replace the resource. The call is idempotent."""

        def edit(now: Topology) -> Topology:
            if only_new == "*" and name in now.of(kind):
                raise Problem(CONFLICT, f"the {kind} {name} already exists")
            return now.with_one(kind, name, data)

        return await change(client, edit, trial_s=trial, dry_run=dry_run, actor=actor_of(scope))

    @patch("/{name:str}", summary=f"Change one of the {words}", operation_id=f"patch_{kind}", **_WRITE)
    async def patch_one(
        client: Client, scope: Scope, name: str, data: changes, trial: Trial = 0, dry_run: DryRun = False
    ) -> Change:
        """Change the given settings, and keep all others, including those that another request changes meanwhile."""

        def plain(item: str) -> str:
            return normalized(item).removesuffix(f"@{project_of(name)}")

        def edit(now: Topology) -> Topology:
            return now.with_one(kind, name, patched(now.find(kind, name), data, plain))

        return await change(client, edit, trial_s=trial, dry_run=dry_run, actor=actor_of(scope))

    @delete("/{name:str}", summary=f"Delete one of the {words}", operation_id=f"delete_{kind}", **_WRITE)
    async def delete_one(client: Client, scope: Scope, name: str, trial: Trial = 0, dry_run: DryRun = False) -> Change:
        """Delete the resource, unless it is in use."""
        return await change(
            client, lambda now: now.without(kind, name), trial_s=trial, dry_run=dry_run, actor=actor_of(scope)
        )

    return Router(f"/v1/{path}", route_handlers=[list_all, get_one, put_one, patch_one, delete_one])


NETWORK_ROUTES: Final[tuple[type[Controller] | Router, ...]] = (
    TopologyRoutes,
    *(_routes_of(kind, described) for kind, described in KINDS.items()),
)
