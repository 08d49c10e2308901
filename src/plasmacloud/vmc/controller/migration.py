"""Moving a VM while it runs: whether two hosts can do that, where it goes, and how far it is.

A migration is an offer, never a need: whatever goes wrong before its last step, the VM runs on where it was. The last
step is the one of any failover: the next generation is committed, and the disk is closed for the one before.
"""

from typing import Final

import msgspec

from plasmacloud.vmc.controller.capacity import demand_of_running, rooms
from plasmacloud.vmc.controller.placement import Choice, place
from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.records import Arrival, Departure, Owner, Phase

ATTEMPTS: Final = 3
"""A drain tries so often to move a running VM; then it shuts it down, to start it elsewhere."""


def hindrance(source: Host, target: Host) -> str:
    """Why a running VM cannot go from one host to another; nothing: it can.

    Emulated processors differ with each version of QEMU, real ones with their model. A newer QEMU understands an older
    one, not the other way round.
    """
    here, there = source.record, target.record
    if here is None or there is None:
        return "what it can do is not known"
    if here.accelerator != there.accelerator:
        return f"runs guests with {there.accelerator}, {source.name} with {here.accelerator}"
    if there.tls and not here.certificate:
        return f"takes guests over TLS only, and {source.name} has no certificate"
    if here.accelerator == "kvm":
        if here.cpu != there.cpu:
            return f"has other processors than {source.name}"
        if _version(there.qemu) < _version(here.qemu):
            return f"has QEMU {there.qemu}, {source.name} the newer {here.qemu}"
    elif here.qemu != there.qemu:
        return f"emulates with QEMU {there.qemu}, {source.name} with {here.qemu}"
    return ""


def _version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split(".") if part.isdecimal())


def can_go(vm: Vm, inventory: Inventory, target: str) -> bool:
    """Whether a drain should try it: it runs, both hosts can do it, and drains have not failed too often."""
    owner = vm.owner
    if owner is None or owner.phase is not Phase.RUNNING or not vm.runs_as_wanted:
        return False
    source, there = inventory.hosts.get(owner.host), inventory.hosts.get(target)
    if source is None or there is None or there.record is None or hindrance(source, there):
        return False
    return owner.drain_attempts < ATTEMPTS and (vm.running_hardware or 0) <= there.record.hardware


def choose_target(vm: Vm, inventory: Inventory) -> Choice:
    """Where a VM goes that its user wants to move. Without a host: why it stays."""
    spec, owner = vm.spec, vm.owner
    assert spec is not None
    assert owner is not None
    if not vm.runs_as_wanted:
        return Choice(vm=vm.name, why="its guest stands still")
    others = {room.host: room for room in rooms(inventory, without=(vm.name,)) if room.host != owner.host}
    if spec.migrate_to == owner.host:
        return Choice(vm=vm.name, why=f"it runs on {owner.host} already")
    if spec.migrate_to and spec.migrate_to not in others:
        return Choice(vm=vm.name, why=f"{spec.migrate_to} is not alive")
    candidates = [others[spec.migrate_to]] if spec.migrate_to else list(others.values())
    fitting, reasons = [], []
    for room in candidates:
        reason = hindrance(inventory.hosts[owner.host], inventory.hosts[room.host])
        if reason:
            reasons.append(f"{room.host} {reason}")
        else:
            fitting.append(room)
    choice = place([demand_of_running(inventory, vm)], fitting)[vm.name]
    if choice.host:
        return choice
    return Choice(vm=vm.name, why="; ".join([*([choice.why] if fitting else []), *reasons]) or "no other host is alive")


def time_limit_s(memory_mib: int) -> float:
    """A copy that takes longer is given up: the guest changes its memory faster than it can be copied."""
    return 120.0 + memory_mib / 10


class Transfer(msgspec.Struct, frozen=True):
    """What both hosts say about the migration that is under way."""

    arrival: Arrival | None = None
    departure: Departure | None = None

    @property
    def complete(self) -> bool:
        """The guest's memory is on the next host, and here it stands still."""
        return self.departure is not None and self.departure.complete

    @property
    def problem(self) -> str:
        """Why it has failed."""
        if self.arrival is not None and self.arrival.problem:
            return f"{self.arrival.host}: {self.arrival.problem}"
        return self.departure.problem if self.departure is not None else ""


def transfer(owner: Owner, arrival: Arrival | None, departure: Departure | None) -> Transfer:
    """Of the present attempt: what is left of earlier ones does not count."""
    wanted = (owner.uuid, owner.next_generation)
    return Transfer(
        arrival if arrival is not None and (arrival.uuid, arrival.generation) == wanted else None,
        departure if departure is not None and (departure.uuid, departure.generation) == wanted else None,
    )
