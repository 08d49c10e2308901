"""Which VMs would be on a host if it had not been drained: what their moves say since the drain began."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import DRAINS, MOVES, Move, Phase, decode_record
from plasmacloud.vmc.service.vms import read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def read_drained_away(client: "Client", host: str) -> tuple[str, ...]:
    """Ask before the drain is ended: its record says since when. See `drained_away`."""
    drain = (await client.get(DRAINS + host)).first
    if drain is None:
        return ()
    moves: list[tuple[str, Move]] = []
    for kv in await client.get(MOVES, prefix=True, min_create_revision=drain.create_revision):
        try:
            moves.append((kv.key.decode().removeprefix(MOVES).partition("/")[0], decode_record(kv.value, Move)))
        except (UnicodeDecodeError, msgspec.MsgspecError):
            continue
    return drained_away(await read_inventory(client), host, moves)


def drained_away(inventory: Inventory, host: str, moves: Iterable[tuple[str, Move]]) -> tuple[str, ...]:
    """VMs that run elsewhere since the host is drained, or are just leaving it, the most important first.

    Not those that have changed their host once more since, for whatever reason. ``moves``: with the VM's name, since
    the drain began, in the order of the generations.
    """
    last: dict[str, Move] = {}
    for name, move in moves:
        vm = inventory.vms.get(name)
        owner = vm.owner if vm is not None else None
        done = owner is not None and owner.uuid == move.uuid and move.generation <= owner.generation
        if done and move.from_host != move.to_host and not move.problem:
            last[name] = move
    found = [name for name, move in last.items() if (move.cause, move.from_host) == (Cause.HOST_DRAINED.value, host)]
    away = [name for name in found if _runs(inventory, name)]
    away += [name for name in inventory.vms if name not in away and _is_leaving(inventory, name, host)]
    return tuple(sorted(away, key=lambda name: _turn(inventory, name)))


def _is_leaving(inventory: Inventory, name: str, host: str) -> bool:
    """Whether a drain is moving it away at this moment."""
    owner = inventory.vms[name].owner
    return owner is not None and owner.host == host and owner.phase is Phase.MIGRATING and owner.drain_attempts > 0


def _runs(inventory: Inventory, name: str) -> bool:
    owner = inventory.vms[name].owner
    return owner is not None and owner.phase in (Phase.RUNNING, Phase.MIGRATING)


def _turn(inventory: Inventory, name: str) -> tuple[int, str]:
    spec = inventory.vms[name].spec
    return -spec.priority if spec is not None else 0, name
