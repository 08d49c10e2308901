"""Deletes, rolls back or overwrites the database by mistake, cuts the power of its primary, and undoes the mistake."""

import re
from typing import Final

from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import cut_power, restore_power
from plasmacloud.lab.targets.vmc.linux.disk_faults import HEAL_S, StorageFault, all_healthy
from plasmacloud.lab.targets.vmc.linux.live_restore import add_destination, run_command
from plasmacloud.lab.targets.vmc.rig import VmRig

MISTAKES: Final = ("delete", "rollback", "restore")
"""The mistake of each trial, in turn."""
_COMMITS: Final = 20


class UndoneMistake(StorageFault):
    name = names.MISTAKE

    async def prepare(self, rig: VmRig) -> None:
        await add_destination(rig)

    async def inject(self, rig: VmRig) -> int:
        (vm,), at_ns = rig.vms, rig.record_fault(self.name, rig.victim)
        mistake = MISTAKES[(rig.trial - 1) % len(MISTAKES)]
        remedy = await self._make(rig, vm, mistake)
        (stored,) = rig.store.names("vms")  # The VM has another name while it is in the trash.
        primary = rig.replicas(stored)[0]
        await cut_power(rig, names.POWER_OFF, [primary])

        def is_repaired() -> bool:
            return len(replicas := rig.replicas(stored)) == rig.hosts.replicas and primary not in replicas

        await rig.until(is_repaired, timeout=HEAL_S, what=f"the disk is replicated without {primary}")
        rig.record_proof(self.name, True, f"after the {mistake}, the disk has moved from {primary}, which is off")
        await run_command(rig, *remedy)
        await run_command(rig, "vm", "start", vm)
        await rig.all_settled(timeout=HEAL_S)
        await restore_power(rig, primary)
        await all_healthy(rig)
        return at_ns

    async def _make(self, rig: VmRig, vm: str, mistake: str) -> tuple[str, ...]:
        """Make the mistake, and return the command that undoes it."""
        if mistake == "delete":
            await run_command(rig, "vm", "delete", vm, "--force")
            return "trash", "restore", vm
        if mistake == "rollback":
            await run_command(rig, "vm", "snapshot", "create", vm, old := f"old{rig.trial}")
            command: tuple[str, ...] = ("snapshot", "rollback", vm, old)
        else:
            await run_command(rig, "vm", "backup", "create", vm)
            command = ("backup", "restore", vm, "--in-place", "--yes")
        if not await rig.ticks(_COMMITS, timeout=HEAL_S):
            raise WaitTimeout("the guest has committed nothing that the mistake could lose")
        await run_command(rig, "vm", "stop", vm, "--force")
        if not (kept := re.search(r"undo~[\w-]+", await run_command(rig, "vm", *command))):
            raise WaitTimeout(f"the {mistake} has not named a snapshot of the previous state")
        return "vm", "snapshot", "rollback", vm, kept[0]

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the cluster is whole again."""
