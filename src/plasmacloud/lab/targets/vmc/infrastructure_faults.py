"""Faults of the infrastructure that all VMs depend on: the storage servers and the control plane."""

import asyncio
from typing import Final

from plasmacloud.lab.faults.machine_processes import kill
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault, cut_power, restore_power
from plasmacloud.lab.targets.vmc.layout import STORE
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.store_records import CopiesSeen
from plasmacloud.sandbox.network.base import both

_IN_SYNC_S: Final = 60.0
_CUT_S: Final = 5.0
_TICKS: Final = 10


class StorageDeath(HostFault):
    """Cuts the power of the primary storage server. Another server has a replica of each disk."""

    name = names.STORAGE_OFF
    cuts_power = True

    def __init__(self) -> None:
        self._off = ""

    async def spare_is_ready(self, rig: VmRig) -> None:
        """Wait until another storage server is able to take over."""
        await all_in_sync(rig)

    async def inject(self, rig: VmRig) -> int:
        await self.spare_is_ready(rig)
        self._off = serving(rig, rig.victim_vms[0])
        return await cut_power(rig, self.name, [self._off])

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        return await _wait_for_ticks(rig, rig.victim, before)

    async def undo(self, rig: VmRig) -> None:
        await restore_power(rig, self._off)
        await self.spare_is_ready(rig)


class StorageCutOff(HostFault):
    """Partitions a host from the storage for longer than a lease period. The host keeps its lease."""

    name = names.STORAGE_CUT_OFF

    async def inject(self, rig: VmRig) -> int:
        at_ns = rig.record_fault(self.name, rig.victim)
        await rig.machines.cut(both(rig.victim, names.STORAGE))
        await asyncio.sleep(_CUT_S)
        stopped = sum(each.packets for each in (await rig.machines.stopped()).values())
        evidence = (
            f"{stopped} {rig.machines.unit} between {rig.victim} and {names.STORAGE} were dropped in {_CUT_S:g} s"
        )
        rig.record_proof(self.name, stopped > 0, evidence)
        await rig.machines.heal()
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        return await _wait_for_ticks(rig, rig.victim, before)

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: `inject` has healed the partition."""


class RestartControlPlane(HostFault):
    """Kills all agents, including the controller, and all store members at once."""

    name = names.RESTART_CONTROL

    async def inject(self, rig: VmRig) -> int:
        agents = [pid for each in names.HOSTS for pid in rig.hosts.agents(each)]
        members = rig.hosts.mark_for_kill(STORE, names.HOSTS)
        at_ns = rig.record_fault(self.name, *names.HOSTS)
        gone, _ = await kill([*members, *agents])
        text = f"killed the agents {', '.join(map(str, agents))} and the members {', '.join(map(str, members))}"
        landed = gone and len(agents) == len(members) == len(names.HOSTS)
        rig.record_proof(self.name, landed, text)
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        await rig.store_leader()
        return await all_tick(rig)

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the supervisors and keepers have restarted everything."""


def serving(rig: VmRig, vm: str) -> str:
    """Return the machine that serves a VM's disk."""
    return rig.serving(vm) or names.STORAGE


async def all_in_sync(rig: VmRig) -> None:
    """Wait until every disk has an in-sync secondary replica."""

    def in_sync() -> bool:
        copies = [rig.store.newest("copies", disk, CopiesSeen) for disk in rig.store.names("copies")]
        return len(copies) >= len(rig.vms) and all(each is not None and each.in_sync for each in copies)

    await rig.until(in_sync, timeout=_IN_SYNC_S, what="every disk has an in-sync secondary replica")


async def _wait_for_ticks(rig: VmRig, host: str, before: ClusterState) -> bool:
    over = await all_tick(rig)
    for vm, was in before.vms.items():
        if was.host == host:
            rig.keep_console(vm, host)  # the guest keeps running, so save its console before its disk
    return over


async def all_tick(rig: VmRig) -> bool:
    """Wait until every guest has written more ticks. Returns False on timeout."""
    seen = dict(rig.workload.seen)
    await asyncio.sleep(0)
    return await rig.workload.wait(
        lambda: all(rig.workload.seen[vm] >= seen[vm] + _TICKS for vm in rig.vms), timeout=rig.plan.recovery_deadline_s
    )
