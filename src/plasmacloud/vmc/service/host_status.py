"""The user-facing status of hosts: state and resource usage."""

from typing import Final

import msgspec

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.controller.placement import HostCapacity
from plasmacloud.vmc.model.inventory import Host, Inventory

HOST_STATES: Final = ("ready", "starting", "draining", "drained", "lost", "dead", "unreadable", "unhealthy")


class DrainNote(msgspec.Struct, frozen=True):
    """Why a host is drained."""

    reason: str


class DeathNote(msgspec.Struct, frozen=True):
    """Who declared a host dead, and why."""

    operator: str
    reason: str


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a host. ``state`` is one of `HOST_STATES`. A field is null if it is unknown or does not apply.

    ``tunnels``: its VMs can join networks that span hosts. ``bridges``: the bridges that they can attach to.
    ``hardware``: the newest hardware version that it supports. ``conditions``: those that affect placement.
    ``devices``: how many usable devices it can pass through, by name.
    """

    name: str
    state: str
    vms: list[str]
    drain: DrainNote | None
    death: DeathNote | None
    cpus: int | None = None
    cpus_taken: int | None = None
    memory_mib: int | None = None
    memory_taken_mib: int | None = None
    accelerator: str | None = None
    qemu: str | None = None
    hardware: int | None = None
    console: str | None = None
    incarnation: str | None = None
    tunnels: bool | None = None
    bridges: tuple[str, ...] = ()
    devices: dict[str, int] = {}
    devices_taken: dict[str, int] = {}
    tags: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()


def host_statuses(inventory: Inventory) -> list[HostStatus]:
    """Return the status of all hosts, sorted by name."""
    taken = {room.host: room for room in host_capacities(inventory)}
    return [_status(host, taken.get(host.name), inventory) for host in inventory.hosts.values()]


def _status(host: Host, room: HostCapacity | None, inventory: Inventory) -> HostStatus:
    record = host.record
    vms = [vm.name for vm in inventory.vms_by_host.get(host.name, ()) if vm.owner and vm.owner.host == host.name]
    return HostStatus(
        name=host.name,
        state=_state(host, vms),
        vms=vms,
        drain=DrainNote(host.drain.reason) if host.drain else None,
        death=DeathNote(host.death.operator, host.death.reason) if host.death else None,
        cpus=record.cpus if record else None,
        cpus_taken=room.cpus_taken if room else None,
        memory_mib=max(room.memory_mib, room.memory_taken_mib)
        if room and room.vm_overhead_mib
        else record.memory_mib
        if record
        else None,
        memory_taken_mib=room.memory_taken_mib if room else None,
        accelerator=record.accelerator if record else None,
        qemu=record.qemu if record else None,
        hardware=record.hardware if record else None,
        console=record.console or None if record else None,
        incarnation=record.incarnation if record else None,
        tunnels=record.tunnels if record else None,
        bridges=record.bridges if record else (),
        devices=record.devices if record else {},
        devices_taken={it: record.devices[it] - free for it, free in room.free_devices.items()}
        if record and room
        else {},
        tags=host.tags,
        conditions=host.conditions,
    )


def _state(host: Host, vms: list[str]) -> str:
    if host.illegible:
        return "unreadable"
    if host.confirmed_dead:
        return "dead"
    if (host.drain is not None and host.lease is not None) or (host.stopping and host.ready):
        return "draining" if vms else "drained"
    if any(each.effect.includes(Effect.AVOID) for each in host.conditions):
        return "unhealthy"
    return "ready" if host.ready else "lost" if host.lease is None else "starting"
