"""Finds the part of a migration's pause that QEMU imposes. Without KVM, QEMU before 9 cannot copy a running guest."""

from typing import Final

from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, changes_of
from plasmacloud.lab.targets.vmc.store_records import DepartureSeen, HostSeen

PAUSES: Final = "without KVM pauses the guest for the whole copy"


def pausing_qemu(evidence: Evidence) -> str:
    """Return the hosts' version of QEMU if guests are paused while it copies their memory, or an empty string."""
    hosts = (change.read(HostSeen) for change in evidence.changes if change.of("hosts") and not change.deleted)
    return next((it.qemu for it in hosts if it.accelerator != "kvm" and int(it.qemu.partition(".")[0]) < 9), "")


def copy_ms(evidence: Evidence, migration: Failover) -> int:
    """Return how long QEMU copied the memory in this migration."""
    generation = migration.owner.generation if migration.owner is not None else None
    departures = (change.read(DepartureSeen) for change in changes_of(evidence, "departures", migration.vm))
    return max((it.elapsed_ms for it in departures if it.generation == generation), default=0)
