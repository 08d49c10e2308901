"""Lets running VMs grow as far as their hosts have capacity. `model.board` describes the steps. No I/O."""

from collections.abc import Iterable, Iterator

from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.controller.ownership import OwnerEditor
from plasmacloud.vmc.controller.placement import HostCapacity
from plasmacloud.vmc.model.board import Size
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.transactions import Edit


def growth_edits(inventory: Inventory, settled: Iterable[str], editor: OwnerEditor) -> Iterator[tuple[str, Edit]]:
    """Grant or deny the new sizes of the idle VMs. A denied size is granted when the capacity becomes free."""
    hosts: dict[str, HostCapacity] = {}
    for vm in map(inventory.vms.__getitem__, settled):
        spec, owner, board = vm.spec, vm.owner, vm.board
        if board is None or spec is None or owner is None or owner.phase is not Phase.RUNNING or vm.illegible:
            continue
        granted = Size(owner.cpus, owner.memory_mib)
        size, denied = board.reachable(spec.size).at_least(granted), None
        if size != granted:
            hosts = hosts or {each.host: each for each in host_capacities(inventory)}
            if owner.host not in hosts:
                continue
            if not _has_capacity(hosts[owner.host], granted, size):
                size, denied = granted, spec.size
        if (size, denied) != (granted, owner.denied_size):
            yield vm.name, editor.resize(vm, size, denied)


def _has_capacity(host: HostCapacity, before: Size, after: Size) -> bool:
    """Return whether a VM may grow. The host's free capacity already excludes the size of every VM's spec."""
    has_cpus = after.cpus == before.cpus or (after.cpus <= host.cpus and host.free_cpus >= 0)
    return has_cpus and (after.memory_mib == before.memory_mib or host.free_mib + host.vm_overhead_mib >= 0)
