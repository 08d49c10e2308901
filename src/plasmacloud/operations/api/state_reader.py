"""Answers ``/v1/state``. It needs no web framework, whose import would double the time of `plasma vm list`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.control.partitioned_view import select_records
from plasmacloud.identity.actor import Actor
from plasmacloud.operations.api.state import (
    ClusterState,
    Part,
    changes_between,
    prefixes_of,
    scope_of,
    without_other_disks,
)
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.lease_terms import Term, wait_for_renewals, without_unrenewed
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.service.protection import Protection, Protections, read_protections
from plasmacloud.vmc.service.store_health import StoreHealth, read_store_health, store_health_if_known
from plasmacloud.vmc.service.visibility import sees_cluster, sees_vm, visible_view
from plasmacloud.vmc.service.vms.live_inventory import LiveInventory, follow_inventory, read_records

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
    vm: str = "",
) -> ClusterState:
    """Return what the actor may see. The other arguments are the route's query. Raises `ClientError`."""
    if vm and "health" not in part:
        return await _read_vm(client, actor, part, vm, protections=protections)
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


async def _read_vm(
    client: "Client", actor: Actor, parts: Sequence[Part], vm: str, *, protections: bool
) -> ClusterState:
    prefixes, keys = scope_of([*parts, "inventory", "replicas"] if protections else parts, vm)
    view, protected = visible_view(await read_records(client, *prefixes, keys=keys), actor), {}
    if protections and sees_vm(actor, vm) and vm in (known := await read_protections(client)).inventory.vms:
        protected = await known.of_all([vm])
    records, _ = changes_between({}, without_other_disks(view, vm))
    return ClusterState(records=records, complete=sees_cluster(actor), protections=protected)


class VmMirror:
    """The part of a mirror that `scope_of` selects for one VM."""

    def __init__(self, live: LiveInventory, parts: Sequence[Part], vm: str) -> None:
        self._live, self._scope = live, scope_of(parts, vm)

    @property
    def view(self) -> View:
        return select_records(self._live.current().view, *self._scope)

    @property
    def revision(self) -> int:
        return self._live.mirror.revision

    @property
    def age_s(self) -> float:
        return self._live.mirror.age_s

    async def changed(self, after_revision: int, timeout: float | None = None) -> bool:
        return await self._live.mirror.changed(after_revision, timeout)


@contextlib.asynccontextmanager
async def follow_vm(client: "Client", parts: Sequence[Part], vm: str) -> AsyncIterator[VmMirror]:
    """Follow the records of one VM, and those that belong to no VM, from now on. Raises `ClientError`."""
    async with follow_inventory(client, *prefixes_of(parts)) as live:
        yield VmMirror(live, parts, vm)


async def _read_parts(client: "Client", parts: Sequence[Part], store: StoreHealth | None) -> View:
    """Return the records. Without quorum, nothing can have changed since it was lost, so any member's copy will do."""
    if store is None or store.spare >= 0:
        term = (await wait_for_renewals(client))[0] if "health" in parts else Term()
        return without_unrenewed(await read_records(client, *prefixes_of(parts)), term)
    results = [await client.get(prefix, prefix=True, serializable=True) for prefix in prefixes_of(parts)]
    found = sorted((kv for result in results for kv in result), key=lambda kv: kv.key)
    return {kv.key.decode(errors="surrogateescape"): kv for kv in found}
