"""Find the VMs that a drain has moved off a host, from their move records, and bring them back."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import DRAINS, MOVES, Move, Phase, decode_record
from plasmacloud.vmc.service.hosts import undrain
from plasmacloud.vmc.service.vms import VmError, read_inventory
from plasmacloud.vmc.service.vms.actions import migrate

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def read_evacuated_vms(client: "Client", host: str) -> tuple[str, ...]:
    """Read the result of `evacuated_from`. Call this before undraining, since the drain record marks the start."""
    drain = (await client.get(DRAINS + host)).first
    if drain is None:
        return ()
    moves: list[tuple[str, Move]] = []
    for kv in await client.get(MOVES, prefix=True, min_create_revision=drain.create_revision):
        try:
            moves.append((kv.key.decode().removeprefix(MOVES).partition("/")[0], decode_record(kv.value, Move)))
        except (UnicodeDecodeError, msgspec.MsgspecError):
            continue
    return evacuated_from(await read_inventory(client), host, moves)


async def undrain_and_bring_back(client: "Client", host: str, away: Sequence[str]) -> tuple[bool, list[str]]:
    """Undrain a host, and request the migrations of these VMs to it. Raises `VmError`.

    Return whether the host was drained, and sentences about the VMs.
    """
    if away and (known := (await read_inventory(client)).hosts.get(host)) and not known.ready:
        # Undraining forgets which VMs should return.
        raise VmError(f"{host} is not running, so it stays drained", hint="start it, and try again")
    was_drained, returning, remarks = await undrain(client, host), [], []
    for vm in away:
        try:
            await migrate(client, vm, host)
            returning.append(vm)
        except VmError as error:
            remarks.append(f"{vm} does not return: {error}")
    return was_drained, [f"Migrations back were requested for {', '.join(returning)}"] * bool(returning) + remarks


def evacuated_from(inventory: Inventory, host: str, moves: Iterable[tuple[str, Move]]) -> tuple[str, ...]:
    """Return the VMs that the drain has moved or is moving off the host, highest priority first.

    VMs that have changed host again since then, other than by a repair, are excluded. ``moves`` holds (VM name, move)
    pairs since the drain began, in order of generation.
    """
    last: dict[str, Move] = {}
    for name, move in moves:
        vm = inventory.vms.get(name)
        owner = vm.owner if vm is not None else None
        done = owner is not None and owner.uuid == move.uuid and move.generation <= owner.generation
        if done and move.from_host != move.to_host and not move.problem and move.cause != Cause.REPAIRED.value:
            last[name] = move
    found = [name for name, move in last.items() if (move.cause, move.from_host) == (Cause.HOST_DRAINED.value, host)]
    away = [name for name in found if _runs(inventory, name)]
    away += [name for name in inventory.vms if name not in away and _is_leaving(inventory, name, host)]
    return tuple(sorted(away, key=lambda name: _turn(inventory, name)))


def _is_leaving(inventory: Inventory, name: str, host: str) -> bool:
    """Return whether a drain is migrating the VM off the host right now."""
    owner = inventory.vms[name].owner
    return owner is not None and owner.host == host and owner.phase is Phase.MIGRATING and owner.drain_attempts > 0


def _runs(inventory: Inventory, name: str) -> bool:
    owner = inventory.vms[name].owner
    return owner is not None and owner.phase in (Phase.RUNNING, Phase.MIGRATING)


def _turn(inventory: Inventory, name: str) -> tuple[int, str]:
    spec = inventory.vms[name].spec
    return -spec.priority if spec is not None else 0, name
