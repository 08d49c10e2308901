"""The faults of the scenarios on three machines: power cuts that hit a VM together with the replicas of its disk."""

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import PowerCut, cut_power, restore_power
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_in_sync
from plasmacloud.lab.targets.vmc.migration_faults import Migrate
from plasmacloud.lab.targets.vmc.rig import VmRig


class PrimaryPowerCut(PowerCut):
    """Cuts the power of the machine that has both the VM and its primary replica."""

    async def arrange(self, rig: VmRig) -> None:
        (vm,) = rig.vms
        await all_in_sync(rig)
        primary = rig.replicas(vm)[0]
        if rig.host_of(vm) != primary:
            rig.doing(f"migrating {vm} to its primary replica")
            rig.note(await rig.plasma("vm", "migrate", vm, "--to", primary))
            await rig.until(lambda: rig.host_of(vm) == primary, what=f"{vm} runs on {primary}")


class TotalPowerCut(PowerCut):
    """Cuts the power of all machines at once, and immediately restarts two of them.

    The third has the primary replica in odd trials and the secondary in even ones. It stays off until the trial has
    been measured and the disks have been inspected; only the next trial needs it.
    """

    name = names.POWER_OFF_ALL
    _lost = ""

    async def arrange(self, rig: VmRig) -> None:
        await all_in_sync(rig)

    async def inject(self, rig: VmRig) -> int:
        await all_in_sync(rig)
        role = 0 if rig.trial % 2 else 1
        self._lost = rig.replicas(rig.victim_vms[0])[role]
        at_ns = await cut_power(rig, self.name, names.HOSTS)
        rig.note(f"{self._lost}, which has the {('primary', 'secondary')[role]} replica, stays off")
        rig.keep_victim_consoles()
        for machine in names.HOSTS:
            if machine != self._lost:
                await restore_power(rig, machine)
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        await restore_power(rig, self._lost)


class ReplicatedMigration(Migrate):
    """Live-migrates the VM while it writes to both replicas."""

    async def arrange(self, rig: VmRig) -> None:
        await all_in_sync(rig)
