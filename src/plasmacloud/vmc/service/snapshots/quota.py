"""Checks a new snapshot against its project's quota.

A storage server writes the snapshot's record, so the check cannot join that transaction. It is repeated once the
record exists, and then counts the earlier records. Concurrent requests therefore cannot exceed the quota together.
"""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from plasmacloud.identity.project_limits import LIMITS, keys_of, limits_in
from plasmacloud.vmc.model import quotas
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.service.vms import QuotaExceeded
from plasmacloud.vmc.service.vms.live_inventory import read_records
from plasmacloud.vmc.service.vms.reads import read_keys

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def check_snapshot_quota(client: "Client", spec: VmSpec, own_key: str = "") -> None:
    """Raise `QuotaExceeded` unless a snapshot of the VM fits. ``own_key`` is its record, if that exists."""
    own = await read_keys(client, *keys_of(spec.project), prefix=False)
    if LIMITS + spec.project not in own or (limits := limits_in(own, spec.project)).snapshot_bytes is None:
        return
    view = await read_records(client, *quotas.PREFIXES, SNAPSHOTS)
    inventory, copies = InventoryReader().read(view), replica_status_in(view).copies
    if own_key in view:
        view = {key: kv for key, kv in view.items() if kv.create_revision < view[own_key].create_revision}
    before = quotas.usage_of(spec.project, inventory, copies, view)
    size_bytes = quotas.disk_bytes_of(spec, copies.get(spec.disk), inventory.pools.get(spec.pool))
    after = replace(before, snapshot_bytes=before.snapshot_bytes + size_bytes)
    for refusal in quotas.quota_refusals(spec.project, limits, before, after):
        raise QuotaExceeded(refusal.problem, hint=refusal.hint)
