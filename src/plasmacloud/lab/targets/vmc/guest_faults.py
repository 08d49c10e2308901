"""Faults that kill a host's guests, its agent or the store's quorum, while the host itself keeps running."""

import asyncio
import os
import signal
import time
from collections.abc import Iterable, Sequence

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.observations import AgentBack, ClusterState, StoreBack
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.verify.events import FaultInjected, FaultProof

_GONE_S = 10.0
_BACK_S = 30.0
_STILL_S = 2.0  # a guest with no tick for this long counts as paused


class KillGuests(HostFault):
    """Kills every QEMU process on the host, and nothing else."""

    name = names.KILL_GUEST

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        pids = [guest.pid for guest in rig.hosts.guests() if guest.host == host]
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=(host,))
        landed, text = await kill_processes(rig, pids)
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=text)
        for vm in vms:
            rig.keep_console(vm, host)
        return at_ns

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        """Restart the VMs to reset their crash backoff, which would delay the next trial's restart within a minute."""
        for vm in vms:
            rig.note(await rig.plasma("vm", "restart", vm, "--endpoints", ",".join(rig.hosts.endpoints)))


class KillAgent(HostFault):
    """Kills the host's agent. The keeper restarts it, and no guest may be affected."""

    name = names.KILL_AGENT

    def __init__(self) -> None:
        self._killed: tuple[int, ...] = ()
        self._at_ns = 0

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        self._killed = rig.hosts.agents(host)
        self._at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=self._at_ns, fault=self.name, nodes=(host,))
        landed, text = await kill_processes(rig, self._killed)
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=text)
        return self._at_ns

    async def is_over(self, rig: VmRig, host: str, before: ClusterState) -> bool:
        async def is_back() -> bool:
            return bool(set(rig.hosts.agents(host)) - set(self._killed))

        back = await rig.happens(is_back, timeout=_BACK_S)
        took_ms = (time.monotonic_ns() - self._at_ns) / 1e6 if back else None
        rig.observe(names.AGENTS, AgentBack(rig.trial, host, took_ms))
        return back

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        """Do nothing: the keeper has restarted the agent."""


class LoseStore(HostFault):
    """Kills two of the three store members, and restarts them after every host has lost its lease."""

    name = names.LOSE_STORE

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        lost = _two_of(host)
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=lost)
        pids = [rig.hosts.kill_member(each) for each in lost]
        landed = not any(map(_runs, pids))
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"killed {', '.join(map(str, pids))}")
        return at_ns

    async def is_over(self, rig: VmRig, host: str, before: ClusterState) -> bool:
        lease_s = rig.plan.traits.election_timeout_ms / 1000
        await asyncio.sleep(lease_s + _STILL_S)
        seen = dict(rig.workload.seen)
        await asyncio.sleep(_STILL_S)
        still = tuple(vm for vm in rig.vms if rig.workload.seen[vm] == seen[vm])
        seen = dict(rig.workload.seen)
        for each in _two_of(host):
            rig.hosts.start_member(each)
        await rig.store_leader()
        began_ns = time.monotonic_ns()
        ok = await rig.workload.wait(
            lambda: all(rig.workload.seen[vm] > seen[vm] for vm in rig.vms), timeout=rig.plan.recovery_deadline_s
        )
        took_ms = (time.monotonic_ns() - began_ns) / 1e6 if ok else None
        rig.observe(names.STORE_BACK, StoreBack(rig.trial, still, took_ms))
        return ok

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        """Do nothing: `is_over` has restarted the members."""


def _two_of(host: str) -> tuple[str, ...]:
    """Return this host and the next one."""
    return host, names.HOSTS[(names.HOSTS.index(host) + 1) % len(names.HOSTS)]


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
