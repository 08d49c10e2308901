"""The faults of `machine_processes` as trials of the VM suites, while the victim's machine keeps running."""

import time
from abc import abstractmethod
from typing import Final

from plasmacloud.lab.faults.machine_processes import AGENT, GUEST, freeze, kill, thaw
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault, guests_on, wait_for_stale_guests
from plasmacloud.lab.targets.vmc.layout import HOST
from plasmacloud.lab.targets.vmc.observations import AgentBack, ClusterState
from plasmacloud.lab.targets.vmc.rig import VmRig

_BACK_S: Final = 30.0


class ProcessFault(HostFault):
    """Kills or freezes the processes that `victims` returns."""

    freezes = False
    ends_guests = True
    pids: list[int]
    at_ns: int

    @abstractmethod
    def victims(self, rig: VmRig) -> list[int]: ...

    async def inject(self, rig: VmRig) -> int:
        self.pids = self.victims(rig)
        self.at_ns = rig.record_fault(self.name, rig.victim)
        rig.record_proof(self.name, *await (freeze if self.freezes else kill)(self.pids))
        if self.ends_guests and not self.freezes:
            rig.keep_victim_consoles()
        return self.at_ns

    async def undo(self, rig: VmRig) -> None:
        """End a freeze. A killed process is restarted by its keeper or supervisor."""
        if self.freezes:
            stale, at_ns = guests_on(rig, rig.victim), time.monotonic_ns()
            thaw(self.victims(rig))
            await wait_for_stale_guests(rig, stale, at_ns)
            rig.keep_victim_consoles()


class KillKeeper(ProcessFault):
    """Kills the keeper, which holds the host's lease and is the parent of its guests."""

    name = names.KILL_KEEPER

    def victims(self, rig: VmRig) -> list[int]:
        return rig.hosts.mark_for_kill(HOST, [rig.victim])


class FreezeKeeper(ProcessFault):
    """Freezes the keeper. Its guests keep running, but it can neither renew the lease nor pause them."""

    name = names.FREEZE_KEEPER
    freezes = True

    def victims(self, rig: VmRig) -> list[int]:
        return rig.hosts.role_pids(HOST, [rig.victim])


class KillGuests(ProcessFault):
    """Kills every QEMU process on the host, and nothing else."""

    name = names.KILL_GUEST

    def victims(self, rig: VmRig) -> list[int]:
        return rig.machines.processes(rig.victim, GUEST)

    async def undo(self, rig: VmRig) -> None:
        """Restart the VMs to reset their crash backoff, which would delay the next trial's restart within a minute."""
        for vm in rig.victim_vms:
            rig.note(await rig.plasma("vm", "restart", vm))


class KillAgent(ProcessFault):
    """Kills the host's agent. The keeper restarts it, and no guest may be affected."""

    name = names.KILL_AGENT
    ends_guests = False

    def victims(self, rig: VmRig) -> list[int]:
        return rig.machines.processes(rig.victim, AGENT)

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        async def is_back() -> bool:
            return bool(set(self.victims(rig)) - set(self.pids))

        back = await rig.happens(is_back, timeout=_BACK_S)
        took_ms = (time.monotonic_ns() - self.at_ns) / 1e6 if back else None
        rig.recorder.append(names.AGENTS, AgentBack(rig.trial, rig.victim, took_ms))
        return back
