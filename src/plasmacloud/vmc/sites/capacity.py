"""Whether this site could run standbys. The controller's placement decides. This module is pure."""

from collections.abc import Collection, Sequence

from plasmacloud.vmc.controller.capacity import demands, host_capacities
from plasmacloud.vmc.controller.placement import place
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Phase, VmSpec
from plasmacloud.vmc.model.site_roles import PASSIVE, Role
from plasmacloud.vmc.sites.records import linked_vms


def unplaceable(inventory: Inventory, specs: Sequence[VmSpec] | None = None) -> dict[str, str]:
    """Return, by UUID, why VMs could not start together. The default is all standbys whose sources run.

    The copies of a rehearsal take no capacity, because a promotion deletes them.
    """
    if specs is None:
        specs = [spec for spec, link in linked_vms(inventory) if link.role is Role.STANDBY and link.resume]
    return _unplaceable(inventory, specs, [spec.name for spec, _ in linked_vms(inventory, rehearsals=True)])


def is_rehearsal_in_the_way(inventory: Inventory) -> bool:
    """Return whether a VM that this site takes over finds no host while a rehearsal has copies."""
    if not linked_vms(inventory, rehearsals=True):
        return False
    linked = linked_vms(inventory)
    promoting = [spec for spec, link in linked if link.role is Role.PROMOTING and link.resume]
    waiting = [it for it, _ in linked if (owner := inventory.vms[it.name].owner) and owner.phase is Phase.WAITING]
    return bool(_unplaceable(inventory, promoting + waiting, ()).keys() - unplaceable(inventory, waiting).keys())


def unavailable(inventory: Inventory) -> tuple[str, ...]:
    """Return the UUIDs of the copies that have no complete replica on a working drive."""
    places = inventory.replicas
    return tuple(
        spec.uuid
        for spec, link in linked_vms(inventory)
        if link.role in PASSIVE and (copies := places.copies.get(spec.disk))
        if all(server.is_failing_for(spec.disk) for server in places.sources(copies))
    )


def _unplaceable(inventory: Inventory, specs: Sequence[VmSpec], without: Collection[str]) -> dict[str, str]:
    names = {spec.name: "" for spec in specs}
    choices = place(demands(inventory, names), host_capacities(inventory, without={*names, *without})) if specs else {}
    return {
        spec.uuid: choices[spec.name].why if spec.name in choices else f"the pool {spec.pool!r} is offline"
        for spec in specs
        if spec.name not in choices or not choices[spec.name].host
    }
