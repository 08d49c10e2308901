"""``/v1/status`` and ``/v1/doctor``: the health of the cluster, or of the caller's VMs."""

import time

from litestar import get
from litestar.types import Scope

from plasmacloud.base.problems import STORE
from plasmacloud.client import Client
from plasmacloud.cluster.checks.survey import Survey, survey_machines
from plasmacloud.common.http_api.guard import actor_of, lists, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.operations.api.examination import ask_machines, examine
from plasmacloud.operations.api.status import StatusReport, cluster_report, project_report
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.hidden_names import HiddenNames, Subjects
from plasmacloud.operations.health.published import assess, read_published
from plasmacloud.operations.health.snapshot import read_last
from plasmacloud.operations.health.snapshot_watcher import read_snapshot
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.model.lease_terms import wait_for_renewals
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.store_health import read_store_health
from plasmacloud.vmc.service.visibility import sees_cluster, visible_inventory


@get("/v1/status", summary="Get the status", responses=refusals(STORE), opt=lists("vm.read"), tags=["status"])
async def get_status(client: Client, pools: PoolAccess, scope: Scope) -> StatusReport:
    """Return whether any one machine may fail. This also works while the store has no quorum."""
    actor = actor_of(scope)
    store = await read_store_health(client)
    if published := await read_published(client, store, actor):
        return cluster_report(await ask_machines(client, pools.tls, published.overview))
    if store is not None and store.spare < 0:
        snapshot = await read_last(client, store)
    elif sees_cluster(actor) or (await wait_for_renewals(client, within_s=0))[1]:
        snapshot = await read_snapshot(client, store)
    else:
        now = await read_protections(client)
        own = visible_inventory(now.inventory, actor)
        return project_report(own, await now.of_all(own.vms), time.time_ns())
    overview = await assess(snapshot)
    if sees_cluster(actor) and not HiddenNames.of(Subjects.of(snapshot), actor):  # Any text may name an object.
        return cluster_report(await ask_machines(client, pools.tls, overview))
    own = visible_inventory(snapshot.inventory, actor)
    return project_report(own, overview.protections, snapshot.now_ns, snapshot.has_quorum)


@get("/v1/status/survey", summary="Ask the machines directly", opt=needs("cluster.read"), tags=["status"])
async def get_survey(client: Client, pools: PoolAccess) -> Survey:
    """Return what this server's machine and its peers see. This also works while no store member answers."""
    return await survey_machines(client, pools.tls)


@get(
    "/v1/doctor",
    summary="Find upcoming problems",
    responses=refusals(STORE),
    opt=needs("cluster.read"),
    tags=["status"],
)
async def run_doctor(client: Client, pools: PoolAccess, scope: Scope) -> list[Advice]:
    """Return the findings of `plasma doctor`, each with the command that fixes or explains it."""
    return await examine(client, pools.tls, actor_of(scope))
