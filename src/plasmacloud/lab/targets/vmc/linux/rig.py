"""The rig for Linux guests. It reads their commits from their consoles and inspects their disks after each fault."""

import asyncio
import time
from pathlib import Path

from plasmacloud.guests import linux
from plasmacloud.guests.linux.data_volume import VOLUME_NAME, inspect_volume
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.vmc.guest_load import POLL_S
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.linux.commits import Commits
from plasmacloud.lab.targets.vmc.linux.observations import INSPECTIONS, Inspection
from plasmacloud.lab.targets.vmc.rig import RUNNING, VmRig
from plasmacloud.lab.targets.vmc.store_records import ReportSeen
from plasmacloud.sandbox.network.machines import Machines

_ATTEMPTS = 3
_UNTIMED_POLL_S = 0.1


class LinuxRig(VmRig):
    """A `VmRig` whose VMs run the built-in Linux guest with a data volume. `ReferenceRig` creates them."""

    image = linux.IMAGE
    boot_s = 60.0

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, machines: Machines, hosts: Hosts) -> None:
        super().__init__(plan, recorder, machines, hosts)
        self.workload = Commits(self.vms, hosts.console_file, recorder, _UNTIMED_POLL_S if plan.untimed else POLL_S)

    def disk_name(self, vm: str) -> str:
        """Return the name that the storage servers use for a VM's disk."""
        owner = self.owner(vm)
        assert owner is not None
        return f"{vm}-{owner.uuid[:8]}"

    def data_volume(self, machine: str, vm: str) -> Path:
        """Return the file of a VM's data volume on a machine, which need not have a replica."""
        return self.hosts.visible_pool_directory(machine) / "disks" / f"{self.disk_name(vm)}@{VOLUME_NAME}.raw"

    async def inspect_disks(self) -> None:
        """Pause each running VM, record the contents of its in-sync replicas, and resume it."""
        for vm in self.vms:
            owner = self.owner(vm)
            if owner is None or owner.phase != RUNNING:
                continue
            self.doing("checking the file system, the database and the data volume")
            await self._set_state(vm, "pause", "paused")
            for inspection in await self._inspect(vm, time.monotonic_ns()):
                self.recorder.append(INSPECTIONS, inspection)
            await self._set_state(vm, "resume", RUNNING)

    async def _set_state(self, vm: str, command: str, state: str) -> None:
        def done() -> bool:
            report = self.store.newest("reports", vm, ReportSeen)
            return report is not None and report.state == state

        self.note(await self.plasma("vm", command, vm))
        await self.until(done, what=f"{vm} is {state}")

    async def _inspect(self, vm: str, at_ns: int) -> list[Inspection]:
        """Inspect the in-sync replicas. Retry if one falls out of sync meanwhile, since a resync may overwrite it."""
        for _ in range(_ATTEMPTS):
            machines, inspections = self.replicas(vm), []
            for machine in machines:
                report = await asyncio.to_thread(linux.inspect_disk, self.hosts.disk_file(machine, vm))
                volume = await asyncio.to_thread(inspect_volume, self.data_volume(machine, vm))
                inspections.append(Inspection(self.trial, vm, machine, at_ns, report, volume))
            if self.replicas(vm)[: len(machines)] == machines:
                return inspections
        return []
