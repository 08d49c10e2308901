"""Checks a VM's spec against its project's quotas and its pool's capacity, in the transaction that stores it.

`Allocator` holds one read of the store. The transaction that it returns succeeds only if no other request has taken
capacity of the same pool, or of the same project with a quota, since that read.
"""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from plasmacloud.client import Txn, put
from plasmacloud.identity.project_limits import claim, limits_in
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model import quotas
from plasmacloud.vmc.model.admission import Refusal
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.quotas import ProjectUsage, UsageTally
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, decode_snapshots, parse_snapshot_image
from plasmacloud.vmc.model.transactions import unchanged
from plasmacloud.vmc.service.image_sharing import is_usable, with_usable_images
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS, needs_capacity
from plasmacloud.vmc.storage.shared.disks.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.client import Client

_QUEUE_S: Final = 10.0
_QUEUES: Final["weakref.WeakKeyDictionary[Client, tuple[asyncio.Lock, list[asyncio.Timeout]]]"] = (
    weakref.WeakKeyDictionary()
)


@contextlib.asynccontextmanager
async def in_turn(client: "Client") -> AsyncIterator[None]:
    """Let the allocations of one process take turns, which spares them conflicts. Safety does not depend on it.

    A request leaves the queue and goes ahead only if no other has succeeded for a while.
    """
    (lock, waiting), held = _QUEUES.setdefault(client, (asyncio.Lock(), [])), False
    try:
        with contextlib.suppress(TimeoutError), contextlib.ExitStack() as stack:
            async with asyncio.timeout(_QUEUE_S) as timeout:
                waiting.append(timeout)
                stack.callback(waiting.remove, timeout)
                held = await lock.acquire()
        yield
        for other in waiting:
            if not other.expired():
                other.reschedule(asyncio.get_running_loop().time() + _QUEUE_S)
    finally:
        if held:
            lock.release()


class Allocator:
    """The cluster and one project at one revision. Raises `ProjectError`."""

    def __init__(
        self, inventory: Inventory, replicas: ReplicaStatus, view: View, project: str, tally: UsageTally | None = None
    ) -> None:
        self._tally = tally
        self.view = view
        self.project = project
        self.limits = limits_in(view, project)
        self.inventory = with_usable_images(inventory, view, project)
        self._pools = inventory.pools
        self.placement = Placement(inventory, replicas)

    def usage(self, *changed: VmSpec) -> ProjectUsage:
        copies = self.placement.places.copies
        return quotas.usage_of(self.project, self.inventory, copies, self.view, changed, self._tally)

    def sized(self, before: VmSpec | None, spec: VmSpec) -> VmSpec:
        """Under a disk quota, fix the sizes of new disks, so that replacing their image cannot enlarge them."""
        if self.limits.disk_bytes is None:
            return spec
        return quotas.with_image_sizes(spec, self.inventory.pools.get(spec.pool), before)

    def hides_image(self, spec: VmSpec) -> bool:
        """Return whether the root disk's image exists, but is not for this project."""
        exists = spec.pool in self._pools and spec.image in self._pools[spec.pool].images
        return exists and not is_usable(self.view, spec.pool, spec.image, self.project)

    def size_refusals(self, before: VmSpec | None, spec: VmSpec) -> Iterator[Refusal]:
        """Yield the new disks that a disk quota cannot account for."""
        known = {volume.name for volume in before.volumes} if before else set()
        disks = [(it.image, it.size_bytes) for it in spec.volumes if it.name not in known and not it.deleted]
        for image, size_bytes in disks if before else [(spec.image, spec.disk_bytes), *disks]:
            if self.limits.disk_bytes is not None and not size_bytes:
                problem = f"the project {self.project} has a disk quota, and the size of the image {image!r} is unknown"
                yield Refusal(problem, "give the size of the disk")

    def quota_refusals(self, specs: Sequence[VmSpec]) -> Iterator[Refusal]:
        if self.limits.has_quota or any(spec.host_devices for spec in specs):
            yield from quotas.quota_refusals(self.project, self.limits, self.usage(), self.usage(*specs))

    def transaction(self, spec: VmSpec) -> Txn:
        """Return the conditions and writes that must accompany the write of ``spec``."""
        txn = claim(self.view, self.project, exclusive=self.limits.has_quota)
        if needs_capacity(self.placement, spec):
            key = POOL_ALLOCATIONS + spec.pool
            txn = txn.when(*unchanged(self.view, key)).then(put(key, b""))
        return txn


async def snapshot_projects(client: "Client", before: VmSpec | None, spec: VmSpec) -> Mapping[str, str]:
    """Return the project of each snapshot by ID, if the change creates a volume from one."""
    if not any(map(parse_snapshot_image, quotas.new_images(before, spec))):
        return {}
    snapshots = decode_snapshots(await client.get(SNAPSHOTS, prefix=True))
    return {snapshot.id: project_of(snapshot.disk.rpartition("-")[0]) for snapshot in snapshots}
