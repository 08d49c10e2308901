"""Live migration: compatibility of two hosts, choice of the target, and progress.

A migration is always optional: if anything fails before its last step, the VM keeps running on the source. The last
step is the same as in any failover: the next generation is committed, and the previous one is fenced from the disk.
"""

from collections import Counter
from typing import Final

import msgspec

from plasmacloud.vmc.controller.capacity import demand_of_running, host_capacities, running_cpu_model
from plasmacloud.vmc.controller.placement import Choice, place
from plasmacloud.vmc.model.cpu_models import is_named, lacking_cpu
from plasmacloud.vmc.model.inventory import Host, Inventory, Vm
from plasmacloud.vmc.model.records import Departure, MigrationTarget, Owner, Phase

ATTEMPTS: Final = 3
"""How often a drain tries to live-migrate a VM before it shuts the VM down and restarts it elsewhere."""
MAX_ATTEMPTS: Final = 10
"""The higher limit that applies while there are compatible hosts which the drain has not tried."""
MIGRATIONS_PER_HOST: Final = 2
"""How many migrations a host sends at once, and how many it receives. The second fills the gaps of the first."""
_MAX_COPIES: Final = 30


class MigrationSlots:
    """Counts the migrations that each host sends and receives."""

    def __init__(self, inventory: Inventory) -> None:
        owners = [vm.owner for vm in inventory.vms.values() if vm.owner and vm.owner.phase is Phase.MIGRATING]
        self.sending = Counter(owner.host for owner in owners)
        self._receiving = Counter(owner.next_host for owner in owners)

    def take(self, source: str, target: str) -> bool:
        """Count another migration if both hosts can take part in it, and return whether they can."""
        if max(self.sending[source], self._receiving[target]) >= MIGRATIONS_PER_HOST:
            return False
        self.sending[source] += 1
        self._receiving[target] += 1
        return True


def incompatibility(source: Host, target: Host, cpu_model: str = "", qemu: str = "") -> str:
    """Return why a VM cannot be live-migrated from ``source`` to ``target``, or "" if it can.

    ``cpu_model`` is what the guest runs with. Without a named model, it sees the host's processor, or an emulated one
    that differs between QEMU versions. Under KVM it always sees the host's vendor. A newer QEMU accepts the migration
    stream of an older one, but not the reverse. ``qemu`` is the version of the guest's process, if it is known.
    Only the first two numbers of a version count, because bug-fix releases keep the migration format.
    """
    here, there = source.record, target.record
    if here is None or there is None:
        return "has unknown capabilities"
    qemu = qemu or here.qemu
    if here.accelerator != there.accelerator:
        return f"runs guests with {there.accelerator}, {source.name} with {here.accelerator}"
    if there.tls and not here.certificate:
        return f"accepts migrations over TLS only, and {source.name} has no certificate"
    if is_named(cpu_model):
        if lack := lacking_cpu(cpu_model, there.cpu_models, there.cpu_flags):
            return f"does not provide {lack}"
        if here.accelerator == "kvm" and here.cpu_vendor != there.cpu_vendor:
            return f"has a CPU of {there.cpu_vendor}, {source.name} one of {here.cpu_vendor}"
    elif here.accelerator == "kvm":
        # Equal names do not mean equal features: microcode and firmware settings show in the lists of models.
        if here.cpu != there.cpu or (there.cpu_models and not set(here.cpu_models) <= set(there.cpu_models)):
            return f"has a different CPU model than {source.name}"
    elif qemu.split(".")[:2] != there.qemu.split(".")[:2]:
        return f"emulates with QEMU {there.qemu}, {source.name} with {qemu}"
    if _version(there.qemu) < _version(qemu):
        return f"has QEMU {there.qemu}, {source.name} the newer {qemu}"
    return ""


def guest_incompatibility(vm: Vm, source: Host, target: Host) -> str:
    """Return the `incompatibility` for the CPU model and the QEMU that a VM is running with."""
    if vm.owner is not None and vm.owner.host_devices:
        return f"cannot take over the host device {vm.owner.host_devices[0]} of a running guest"
    return incompatibility(source, target, running_cpu_model(vm), vm.current_report.qemu if vm.current_report else "")


def _version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split(".")[:2] if part.isdecimal())


def can_migrate(vm: Vm, inventory: Inventory, target: str) -> bool:
    """Return whether a drain should try live migration: the VM runs, the hosts are compatible, attempts remain."""
    owner = vm.owner
    if owner is None or owner.phase is not Phase.RUNNING or not vm.matches_spec:
        return False
    source, there = inventory.hosts.get(owner.host), inventory.hosts.get(target)
    if source is None or there is None or there.record is None or guest_incompatibility(vm, source, there):
        return False
    limit = ATTEMPTS if target in owner.drain_targets else MAX_ATTEMPTS
    return owner.drain_attempts < limit and (vm.running_hardware or 0) <= there.record.hardware


def reaches_disk(host: Host, vm: Vm) -> bool:
    """Return whether a host is not known to be cut off from the server that exports the VM's disk."""
    export = vm.current_export
    return host.record is None or export is None or host.record.reaches.get(export.address, True)


def choose_target(vm: Vm, inventory: Inventory) -> Choice:
    """Choose the target of a user-requested migration. A choice without a host explains why the VM stays."""
    spec, owner = vm.spec, vm.owner
    assert spec is not None
    assert owner is not None
    if not vm.matches_spec:
        return Choice(vm=vm.name, why="its guest is stalled")
    if owner.host in inventory.hosts and inventory.hosts[owner.host].agent_is_silent:
        return Choice(vm=vm.name, why=f"the agent of {owner.host} does not respond")
    others = {room.host: room for room in host_capacities(inventory, without=(vm.name,)) if room.host != owner.host}
    if spec.migrate_to == owner.host:
        return Choice(vm=vm.name, why=f"it already runs on {owner.host}")
    if spec.migrate_to and spec.migrate_to not in others:
        return Choice(vm=vm.name, why=f"{spec.migrate_to} is not alive")
    candidates = [others[spec.migrate_to]] if spec.migrate_to else list(others.values())
    fitting, reasons = [], []
    for room in candidates:
        reason = guest_incompatibility(vm, inventory.hosts[owner.host], inventory.hosts[room.host])
        if not spec.migrate_to and room.host in owner.requested_targets:
            reason = "was tried without success"
        if reason:
            reasons.append(f"{room.host} {reason}")
        else:
            fitting.append(room)
    choice = place([demand_of_running(inventory, vm)], fitting)[vm.name]
    if choice.host:
        return choice
    return Choice(vm=vm.name, why="; ".join([*([choice.why] if fitting else []), *reasons]) or "no other host is alive")


def has_untried_target(vm: Vm, inventory: Inventory) -> bool:
    """Return whether a migration whose target the user has left open can be repeated with another host."""
    spec, owner = vm.spec, vm.owner
    if spec is None or owner is None or spec.migrations != owner.migrations:
        return False
    return 0 < len(owner.requested_targets) < MAX_ATTEMPTS and bool(choose_target(vm, inventory).host)


def was_booted(owner: Owner) -> bool:
    """Return whether the current generation began with a boot, and no migration has been attempted since."""
    return owner.next_generation < owner.generation


def time_limit_s(memory_mib: int) -> float:
    """Return how long a migration may make no progress. Its preparation takes longer for a large guest."""
    return 120.0 + memory_mib / 4096


def progress_bytes(vm: Vm) -> int:
    """Return what a VM's current migration has sent. The figure is capped, in case its source never gives up."""
    if vm.owner is None or vm.owner.phase is not Phase.MIGRATING:
        return 0
    departure = transfer(vm.owner, vm.arrival, vm.departure).departure
    return min(departure.copied_bytes, _MAX_COPIES * vm.owner.memory_mib << 20) if departure else 0


class MigrationWatch:
    """Tells a waiting command whether migrations advance. All of them count, because its own may be queued."""

    def __init__(self) -> None:
        self._sent: dict[str, int] = {}

    def has_advanced(self, inventory: Inventory) -> bool:
        before, self._sent = (
            self._sent,
            {name: sent for name, vm in inventory.vms.items() if (sent := progress_bytes(vm))},
        )
        return self._sent != before


class Transfer(msgspec.Struct, frozen=True):
    """The reports of the source and target host on a migration in progress."""

    arrival: MigrationTarget | None = None
    departure: Departure | None = None

    @property
    def complete(self) -> bool:
        """Whether the target has loaded the guest's state and has not failed since. The source guest is paused."""
        return self.departure is not None and self.departure.complete and not self.problem

    @property
    def problem(self) -> str:
        """Why the migration failed, or ""."""
        if self.arrival is not None and self.arrival.problem:
            return f"{self.arrival.host}: {self.arrival.problem}"
        return self.departure.problem if self.departure is not None else ""


def transfer(owner: Owner, arrival: MigrationTarget | None, departure: Departure | None) -> Transfer:
    """Return the reports of the current attempt, ignoring those left by earlier attempts."""
    wanted = (owner.uuid, owner.next_generation)
    return Transfer(
        arrival if arrival is not None and (arrival.uuid, arrival.generation) == wanted else None,
        departure if departure is not None and (departure.uuid, departure.generation) == wanted else None,
    )


def explain_timeout(owner: Owner, state: Transfer) -> str:
    """Return why a migration has timed out, as far as the reports of its hosts show."""
    if state.arrival is None:
        return f"{owner.next_host} never became ready to receive it; see `plasma host show {owner.next_host}`"
    if state.departure is None or not state.departure.copied_bytes:
        return f"it has reported no data sent to {owner.next_host}"
    if state.departure.complete:
        return f"{owner.next_host} did not confirm that it had loaded the memory"
    if state.departure.copied_bytes >= _MAX_COPIES * owner.memory_mib << 20:
        return "the guest dirties it too fast, or the network is too slow"
    return f"the copy stalled after {state.departure.copied_bytes >> 20} MiB; check {owner.next_host} and the network"
