"""Faults that kill a host's guests or its agent, while the host itself keeps running."""

import os
import signal
import time
from collections.abc import Iterable

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.observations import AgentBack, ClusterState
from plasmacloud.lab.targets.vmc.rig import VmRig

_GONE_S = 10.0
_BACK_S = 30.0


class KillGuests(HostFault):
    """Kills every QEMU process on the host, and nothing else."""

    name = names.KILL_GUEST

    async def inject(self, rig: VmRig) -> int:
        pids = [guest.pid for guest in rig.hosts.guests() if guest.host == rig.victim]
        at_ns = rig.record_fault(self.name, rig.victim)
        landed, text = await kill_processes(rig, pids)
        rig.record_proof(self.name, landed, text)
        rig.keep_victim_consoles()
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        """Restart the VMs to reset their crash backoff, which would delay the next trial's restart within a minute."""
        for vm in rig.victim_vms:
            rig.note(await rig.plasma("vm", "restart", vm))


class KillAgent(HostFault):
    """Kills the host's agent. The keeper restarts it, and no guest may be affected."""

    name = names.KILL_AGENT

    def __init__(self) -> None:
        self._killed: tuple[int, ...] = ()
        self._at_ns = 0

    async def inject(self, rig: VmRig) -> int:
        self._killed = rig.hosts.agents(rig.victim)
        self._at_ns = rig.record_fault(self.name, rig.victim)
        landed, text = await kill_processes(rig, self._killed)
        rig.record_proof(self.name, landed, text)
        return self._at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        async def is_back() -> bool:
            return bool(set(rig.hosts.agents(rig.victim)) - set(self._killed))

        back = await rig.happens(is_back, timeout=_BACK_S)
        took_ms = (time.monotonic_ns() - self._at_ns) / 1e6 if back else None
        rig.recorder.append(names.AGENTS, AgentBack(rig.trial, rig.victim, took_ms))
        return back

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the keeper has restarted the agent."""


async def kill_processes(rig: VmRig, pids: Iterable[int]) -> tuple[bool, str]:
    """Send SIGKILL to the processes. Returns whether all of them exited, and the evidence."""
    there = list(pids)
    for pid in there:
        os.kill(pid, signal.SIGKILL)

    async def gone() -> bool:
        return not any(map(_runs, there))

    landed = bool(there) and await rig.happens(gone, timeout=_GONE_S)
    return landed, f"killed {', '.join(map(str, there)) or 'no process'}; {'none' if landed else 'some'} left"


def _runs(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
