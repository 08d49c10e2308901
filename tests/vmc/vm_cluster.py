"""The simulator's in-memory cluster, with the faults and queries that only tests need."""

from plasmacloud.sim.vms import cluster
from plasmacloud.sim.vms.cluster import MemoryStore
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.service.vm_state import reason_of, state_of

__all__ = ["Cluster", "MemoryStore"]


class Cluster(cluster.Cluster):
    def close_pool(self) -> None:
        self.pool = False
        self.store.delete(records.POOLS + "default")

    def disk_fails(self, name: str, problem: str) -> None:
        """The pool cannot open the disk for the present generation."""
        owner = self.owner(name)
        said = Export(uuid=owner.uuid, generation=owner.generation, name="", problem=problem)
        self.put(records.EXPORTS + name, said)

    def state(self, name: str) -> str:
        inventory = InventoryReader().read(self.store.view)
        return state_of(inventory.vms[name], inventory)

    def reason(self, name: str) -> str:
        inventory = InventoryReader().read(self.store.view)
        return reason_of(inventory.vms[name], inventory)

    def where(self) -> dict[str, str]:
        """Host and phase of each VM."""
        owners = {vm.name: vm.owner for vm in InventoryReader().read(self.store.view).vms.values()}
        return {name: f"{owner.phase.value} {owner.host}".strip() if owner else "new" for name, owner in owners.items()}
