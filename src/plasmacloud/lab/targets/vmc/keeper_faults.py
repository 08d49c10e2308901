"""Faults of a host's keeper, the process that holds the host's lease and is the parent of its guests."""

import os
import signal
import time
from typing import Final

from plasmacloud.base.process_info import all_stopped, thread_states
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.guest_faults import kill_processes
from plasmacloud.lab.targets.vmc.host_faults import HostFault, guests_on, wait_for_stale_guests
from plasmacloud.lab.targets.vmc.layout import HOST
from plasmacloud.lab.targets.vmc.rig import VmRig

_STOPPED_S: Final = 5.0


class KillKeeper(HostFault):
    """Kills only the keeper, which the machine's supervisor then restarts."""

    name = names.KILL_KEEPER

    async def inject(self, rig: VmRig) -> int:
        keepers = rig.hosts.mark_for_kill(HOST, [rig.victim])
        at_ns = rig.record_fault(self.name, rig.victim)
        landed, text = await kill_processes(rig, keepers)
        rig.record_proof(self.name, landed, text)
        rig.keep_victim_consoles()
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the supervisor restarts the keeper."""


class FreezeKeeper(HostFault):
    """Freezes the keeper. Its guests keep running, but it can neither renew the lease nor pause them."""

    name = names.FREEZE_KEEPER

    async def inject(self, rig: VmRig) -> int:
        keepers = rig.hosts.role_pids(HOST, [rig.victim])
        at_ns = rig.record_fault(self.name, rig.victim)
        for pid in keepers:
            os.kill(pid, signal.SIGSTOP)

        async def stopped() -> bool:
            return bool(keepers) and all(all_stopped(thread_states(pid)) for pid in keepers)

        landed = await rig.happens(stopped, timeout=_STOPPED_S)
        states = "; ".join(f"threads of process {pid}: {thread_states(pid)}" for pid in keepers)
        rig.record_proof(self.name, landed, f"/proc: {states or 'no keeper process found'}")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        old, at_ns = guests_on(rig, rig.victim), time.monotonic_ns()
        for pid in rig.hosts.role_pids(HOST, [rig.victim]):
            os.kill(pid, signal.SIGCONT)
        await wait_for_stale_guests(rig, old, at_ns)
        rig.keep_victim_consoles()
