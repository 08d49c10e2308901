"""Single points of failure: the machines that the cluster cannot lose now."""

from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.service.machine_loss import Kind, Risk
from plasmacloud.vmc.service.protection import once_placed


def find_risks(snapshot: Snapshot) -> list[Risk]:
    """Return all risks: first those that would stop every VM, then the rest by the number of affected VMs.

    Newly requested VMs count as if they were placed. A store that has already lost its quorum is not a risk.
    """
    store = snapshot.store if snapshot.store is not None and snapshot.store.spare >= 0 else None
    losses = snapshot.protections.losses.with_state(once_placed(snapshot.inventory), store)
    found = [risk for machine in losses.machines for risk in losses.risks(machine)]
    return sorted(found, key=lambda it: (it.kind is not Kind.STORE, -len(it.vms), it.kind.value, it.machine))
