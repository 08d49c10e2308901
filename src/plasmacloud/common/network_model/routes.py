"""``/v1/networks``, ``/v1/routers`` and so on, and ``/v1/topology`` for all of them at once."""

from typing import Annotated, Any, Final

import msgspec
from litestar import Controller, Router, delete, get, post, put
from litestar.params import QueryParameter

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import needs
from plasmacloud.common.http_api import problems
from plasmacloud.common.http_api.problems import answer_refusals, refusals
from plasmacloud.common.network_model.changes import TRIAL_S, Change, change, end_trial
from plasmacloud.common.network_model.errors import InvalidNetwork, UnknownName
from plasmacloud.common.network_model.health import NetworkHealth, judge_networks
from plasmacloud.common.network_model.records import HostStatus
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.trace import Step, make_packet, trace

answer_network_refusal = answer_refusals({InvalidNetwork: problems.INVALID, UnknownName: problems.NOT_FOUND})

Trial = Annotated[
    int,
    QueryParameter(
        name="trial", ge=0, le=3600, description="Seconds to confirm a change that closes SSH; 0: it is confirmed."
    ),
]
DryRun = Annotated[bool, QueryParameter(name="dry_run", description="Only say what would change.")]

_KNOWN: Final = (problems.UNAUTHENTICATED, problems.FORBIDDEN, problems.NOT_FOUND, problems.CONFLICT, problems.STORE)
_READ: Final[dict[str, Any]] = {"responses": refusals(*_KNOWN), "opt": needs("network.read"), "tags": ["networks"]}
_WRITE: Final = _READ | {
    "responses": refusals(*_KNOWN, problems.OUTCOME_UNKNOWN),
    "opt": needs("network.change"),
    "status_code": 200,
}
_PATHS: Final = {"group": "security-groups", "floating": "floating-addresses", "balancer": "load-balancers"}


class TopologyStatus(msgspec.Struct, frozen=True):
    """A change is effective on the hosts whose revision is at least its own."""

    health: NetworkHealth
    on_trial: bool
    hosts: dict[str, HostStatus]


class TopologyRoutes(Controller):
    """All networks, and all that belongs to them."""

    path = "/v1/topology"

    @get("/", summary="Networks, routers, groups and the rest", **_READ)
    async def get_topology(self, client: Client) -> Topology:
        """As it holds now."""
        return (await read_state(client)).topology

    @put("/", summary="Replace all of it", **_WRITE)
    async def put_topology(
        self, client: Client, data: Topology, trial: Trial = TRIAL_S, dry_run: DryRun = False
    ) -> Change:
        """At once. What is not named is deleted."""
        return await change(client, lambda _: data, trial_s=trial, dry_run=dry_run)

    @post("/confirm", summary="Keep the change that is on trial", **_WRITE)
    async def confirm_topology(self, client: Client) -> Change:
        """Before its time is over."""
        return await end_trial(client, keep=True)

    @post("/revert", summary="Take back the change that is on trial", **_WRITE)
    async def revert_topology(self, client: Client) -> Change:
        """Before its time is over."""
        return await end_trial(client, keep=False)

    @get("/status", summary="OVN on each host", **_READ)
    async def get_topology_status(self, client: Client) -> TopologyStatus:
        """As the hosts report it."""
        state = await read_state(client)
        return TopologyStatus(judge_networks(state), state.on_trial, state.statuses)

    @get("/trace", summary="Why a packet arrives or not", **_READ)
    async def trace_packet(
        self,
        client: Client,
        source: Annotated[str, QueryParameter(name="from", description="A name or an address.")],
        destination: Annotated[str, QueryParameter(name="to", description="A name or an address.")],
        service: Annotated[str, QueryParameter(name="service", description="tcp/443, udp/53 or icmp.")],
    ) -> list[Step]:
        """It arrives if it passes the last step."""
        state = await read_state(client)
        return trace(state, make_packet(state, source, destination, service))


def _routes_of(kind: str, described: Any) -> Router:
    path = _PATHS.get(kind, f"{kind}s")
    words = path.replace("-", " ")

    @get("/", summary=f"All {words}", operation_id=f"list_{kind}s", **_READ)
    async def list_all(client: Client) -> dict[str, described]:
        """By name."""
        return (await read_state(client)).topology.of(kind)

    @get("/{name:str}", summary=f"One of the {words}", operation_id=f"get_{kind}", **_READ)
    async def get_one(client: Client, name: str) -> described:
        """As it holds now."""
        return (await read_state(client)).topology.find(kind, name)

    @put("/{name:str}", summary=f"Make or replace one of the {words}", operation_id=f"put_{kind}", **_WRITE)
    async def put_one(
        client: Client, name: str, data: described, trial: Trial = TRIAL_S, dry_run: DryRun = False
    ) -> Change:
        """The same call twice changes nothing more."""
        return await change(client, lambda now: now.with_one(kind, name, data), trial_s=trial, dry_run=dry_run)

    @delete("/{name:str}", summary=f"Delete one of the {words}", operation_id=f"delete_{kind}", **_WRITE)
    async def delete_one(client: Client, name: str, trial: Trial = TRIAL_S, dry_run: DryRun = False) -> Change:
        """Unless something needs it."""
        return await change(client, lambda now: now.without(kind, name), trial_s=trial, dry_run=dry_run)

    return Router(f"/v1/{path}", route_handlers=[list_all, get_one, put_one, delete_one])


NETWORK_ROUTES: Final[tuple[type[Controller] | Router, ...]] = (
    TopologyRoutes,
    *(_routes_of(kind, described) for kind, described in KINDS.items()),
)
