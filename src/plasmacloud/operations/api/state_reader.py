"""Answers ``GET /v1/state``. It needs no web framework, whose import would double the time of `plasma vm list`."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.identity.actor import Actor
from plasmacloud.operations.api.state import ClusterState, Part, changes_between, prefixes_of
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.lease_terms import Term, wait_for_renewals, without_unrenewed
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.service.protection import Protection, Protections
from plasmacloud.vmc.service.store_health import StoreHealth, read_store_health, store_health_if_known
from plasmacloud.vmc.service.visibility import sees_cluster, sees_vm, visible_view
from plasmacloud.vmc.service.vms.live_inventory import read_records

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def read_state(
    client: "Client",
    actor: Actor,
    part: Sequence[Part],
    *,
    protections: bool = False,
    protection_of: str = "",
    assessed: bool = False,
) -> ClusterState:
    """Return what the actor may see. The other arguments are the route's query. Raises `ClientError`."""
    store = await read_store_health(client) if "health" in part else None
    if assessed:
        from plasmacloud.operations.health.published import read_published

        if published := await read_published(client, store, actor):
            return ClusterState(records=[], complete=True, overview=msgspec.json.encode(published.overview).decode())
    view = await _read_parts(client, [*part, "inventory", "replicas"] if protections else part, store)
    protected: dict[str, Protection] = {}
    if protections and (store is None or store.spare >= 0):
        health, suspension = await asyncio.gather(store_health_if_known(client), client.get(SUSPENSION_KEY))
        known = Protections(
            InventoryReader().read(view), health, replica_status_in(view), suspended=bool(suspension.kvs)
        )
        protected = await known.of_all(
            it for it in known.inventory.vms if protection_of in ("", it) and sees_vm(actor, it)
        )
    records, _ = changes_between({}, visible_view(view, actor))
    return ClusterState(records=records, complete=sees_cluster(actor), store=store, protections=protected)


async def _read_parts(client: "Client", parts: Sequence[Part], store: StoreHealth | None) -> View:
    """Return the records. Without quorum, nothing can have changed since it was lost, so any member's copy will do."""
    if store is None or store.spare >= 0:
        term = (await wait_for_renewals(client))[0] if "health" in parts else Term()
        return without_unrenewed(await read_records(client, *prefixes_of(parts)), term)
    results = [await client.get(prefix, prefix=True, serializable=True) for prefix in prefixes_of(parts)]
    found = sorted((kv for result in results for kv in result), key=lambda kv: kv.key)
    return {kv.key.decode(errors="surrogateescape"): kv for kv in found}
