"""The planner's moves as `plasma host balance` makes them. No I/O."""

from collections.abc import Collection
from typing import Final

from plasmacloud.vmc.controller.repair.planner import PlannedMove, Scope, after_move, find_move
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.protection import once_placed

_TRANSITIONAL: Final = (Phase.FENCING, Phase.STARTING, Phase.MIGRATING, Phase.STOPPING)


def plan(inventory: Inventory) -> tuple[list[PlannedMove], Inventory]:
    """Return all planned moves, and the inventory that would result from them."""
    moves, inventory = list[PlannedMove](), once_placed(inventory)
    while (move := find_move(inventory, Scope(pending=moves[-1].then if moves else ()))) is not None:
        moves.append(move)
        inventory = after_move(inventory, move)
    return moves, inventory


def next_move(
    inventory: Inventory, without: Collection[str] = (), previous: PlannedMove | None = None
) -> PlannedMove | None:
    """Return the next move, ignoring the VMs in ``without``, or None if the layout cannot be improved."""
    return find_move(
        once_placed(inventory), Scope(excluded=frozenset(without), pending=previous.then if previous else ())
    )


def vms_in_transition(inventory: Inventory) -> list[str]:
    """Return the VMs that are starting, moving, stopping or on a lost host. Balancing has to wait for them."""
    alive = {host.name for host in inventory.hosts.values() if host.lease is not None}
    owners = {vm.name: vm.owner for vm in inventory.vms.values() if vm.owner is not None}
    return [
        vm for vm, owner in owners.items() if owner.phase in _TRANSITIONAL or (owner.host and owner.host not in alive)
    ]
