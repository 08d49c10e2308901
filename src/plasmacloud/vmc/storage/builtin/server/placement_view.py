"""A storage server's `Placement`, which is updated from the changed records alone."""

from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.client import KeyValue
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, REPORTS, VMS
from plasmacloud.vmc.model.replica_status import REBALANCES, replica_status_in
from plasmacloud.vmc.storage.shared.disks.placement import Placement

VM_PREFIXES: Final = (COPIES, EXPORTS, OWNERS, REPORTS, VMS)


class PlacementView:
    """Builds the `Placement` from watched records. ``cluster_records`` has those that belong to no VM."""

    def __init__(self) -> None:
        self.cluster_records: dict[str, KeyValue] = {}
        self._reader = InventoryReader(with_trash=True)

    def update(self, view: Mapping[str, KeyValue], changed: Collection[str]) -> Placement:
        """Return the placement of a view that differs from the previous one at most in the ``changed`` keys."""
        for key in changed:
            if key not in view:
                self.cluster_records.pop(key, None)
            elif not key.startswith(VM_PREFIXES):
                self.cluster_records[key] = view[key]
        inventory = self._reader.update(view, changed)
        plans = replica_status_in({key: kv for key, kv in self.cluster_records.items() if key.startswith(REBALANCES)})
        return Placement(inventory, replace(inventory.replicas, rebalances=plans.rebalances))
