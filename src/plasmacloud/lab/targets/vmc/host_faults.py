"""Faults of a whole host: power cut, freeze and network partition.

Faults of individual processes are in `process_faults`.
"""

import time
from collections.abc import Callable, Sequence

from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import ClusterState, GuestProcess, OldCopy
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.sandbox.network import isolate
from plasmacloud.verify.events import FaultInjected, NodeRestarted, NodeThawed, ProcessEnded

_END_S = 30.0


class HostFault(Fault[VmRig]):
    """A fault of the rig's ``victim``, with the steps that the VM suites take before and after it."""

    hits_all = False
    """Whether the fault hits the other hosts too."""

    async def prepare(self, rig: VmRig) -> None:
        """Set up before the first trial, once the VMs are writing."""

    async def arrange(self, rig: VmRig) -> None:
        """Before each trial, put VMs and replicas where the fault needs them."""

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        """Wait until the host's VMs have recovered, by default by restarting. Returns False on timeout."""
        hit = {vm: was.boot for vm, was in before.vms.items() if was.host == rig.victim}
        return await rig.workload.wait(
            lambda: all(rig.workload.newest[vm].boot > boot for vm, boot in hit.items()),
            timeout=rig.plan.recovery_deadline_s,
        )


NewFault = Callable[[], HostFault]
"""Creates a suite's fault for one run."""


class PowerCut(HostFault):
    """Kills every process of the host at once and drops its unsynced writes. The host boots again later."""

    name = names.POWER_OFF
    cuts_power = True

    async def inject(self, rig: VmRig) -> int:
        at_ns = await cut_power(rig, self.name, [rig.victim])
        rig.keep_victim_consoles()
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        await restore_power(rig, rig.victim)


class Freeze(HostFault):
    """Freezes every process of the host. On resume, the guests continue before the processes that supervise them."""

    name = names.FREEZE

    def __init__(self) -> None:
        self._frozen_ns = 0

    async def inject(self, rig: VmRig) -> int:
        self._frozen_ns = rig.record_fault(self.name, rig.victim)
        proof = await rig.machines.freeze(rig.victim)
        rig.record_proof(self.name, proof.landed, proof.text)
        return self._frozen_ns

    async def undo(self, rig: VmRig) -> None:
        old = guests_on(rig, rig.victim)
        before = "".join(rig.machines.states(rig.victim).states.values())
        at_ns = rig.machines.thaw(rig.victim)
        after = "".join(rig.machines.states(rig.victim).states.values())
        rig.record(
            NodeThawed,
            at_ns=at_ns,
            node=rig.victim,
            pid=rig.machines.pid(rig.victim),
            frozen_ms=(at_ns - self._frozen_ns) / 1e6,
            states_before=before,
            states_after=after,
        )
        await wait_for_stale_guests(rig, old, at_ns)
        rig.keep_victim_consoles()


class CutOff(HostFault):
    """Partitions the host from the other hosts and the store, but not from the storage, so its VMs could still
    write.
    """

    name = names.CUT_OFF
    lost: tuple[str, ...] = names.HOSTS

    async def inject(self, rig: VmRig) -> int:
        at_ns = rig.record_fault(self.name, rig.victim)
        await rig.machines.cut(isolate(rig.victim, self.lost))
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        landed, text = await rig.machines.proof()
        rig.record_proof(self.name, landed, text)
        old = guests_on(rig, rig.victim)
        at_ns = time.monotonic_ns()
        await rig.machines.heal()
        await wait_for_stale_guests(rig, old, at_ns)
        rig.keep_victim_consoles()


class Isolate(CutOff):
    """Partitions the host from all machines. Its guests' in-flight writes may arrive after the partition heals."""

    name = names.ISOLATE
    lost = (*names.HOSTS, names.STORAGE)


async def cut_power(rig: VmRig, fault: str, hosts: Sequence[str]) -> int:
    """Cut the power of these machines at the same instant and record it. Returns the time just before, in ns."""
    pids = {host: rig.machines.pid(host) for host in hosts}
    proofs = await rig.hosts.cloud.power_off(*hosts)
    rig.record(FaultInjected, at_ns=proofs[0].at_ns, fault=fault, nodes=tuple(hosts))
    for proof in proofs:
        rig.record(ProcessEnded, at_ns=proof.gone_ns, node=proof.host, pid=pids[proof.host], status=proof.status)
        rig.record_dropped(proof.host, proof.dropped)
    evidence = "; ".join(proof.text for proof in proofs)
    rig.record_proof(fault, all(proof.landed for proof in proofs), evidence)
    return proofs[0].at_ns


async def restore_power(rig: VmRig, host: str) -> None:
    """Boot a machine that has lost power, and record it."""
    old = rig.machines.pid(host)
    await rig.hosts.cloud.power_on(host)
    rig.record(NodeRestarted, node=host, old_pid=old, new_pid=rig.machines.pid(host))


def guests_on(rig: VmRig, host: str) -> list[GuestProcess]:
    """Return the QEMU processes on a host."""
    return [guest for guest in rig.hosts.guests() if guest.host == host]


async def wait_for_stale_guests(rig: VmRig, old: Sequence[GuestProcess], since_ns: int) -> None:
    """Wait until the stale QEMU processes exit, and record how long each took."""
    there = list(old)

    async def ended() -> bool:
        now = rig.hosts.guests()
        for guest in [guest for guest in there if guest not in now]:
            took_ms = (time.monotonic_ns() - since_ns) / 1e6
            rig.recorder.append(names.OLD_COPIES, OldCopy(rig.trial, guest.name, guest.host, took_ms))
            there.remove(guest)
        return not there

    if not await rig.happens(ended, timeout=_END_S):
        for guest in there:
            rig.recorder.append(names.OLD_COPIES, OldCopy(rig.trial, guest.name, guest.host, None))
