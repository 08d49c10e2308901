"""Faults of a whole zone, and of the link between the rooms."""

import asyncio
import time
from abc import abstractmethod
from typing import Final

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault, cut_power, restore_power, wait_for_stale_guests
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_tick
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.zones.sites import ROOM_A, ROOM_B, ZONES, links_between, zone_of

_HOLD_S: Final = 25.0
"""How long guests must keep running: longer than leases, grants, and the wait before leadership leaves a witness."""


class ZoneFault(HostFault):
    """A fault of the zone in which ``host`` is the store member."""

    @abstractmethod
    def choose(self, trial: int) -> tuple[str, str]:
        """Return the zone to hit in a trial, and the zone that leads the store at that moment."""

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        boots = {vm: was.boot for vm, was in before.vms.items() if before.hits(was.host)}
        if not boots:
            await asyncio.sleep(_HOLD_S)
            return await all_tick(rig)
        return await rig.workload.wait(
            lambda: all(rig.workload.newest[vm].boot > boot for vm, boot in boots.items()),
            timeout=rig.plan.recovery_deadline_s,
        )


class RoomPowerCut(ZoneFault):
    """Cuts the power of all machines in a room at the same instant."""

    name = names.POWER_OFF
    cuts_power = True

    def choose(self, trial: int) -> tuple[str, str]:
        return ((ROOM_A, ROOM_A), (ROOM_B, ROOM_A), (ROOM_B, ROOM_B), (ROOM_A, ROOM_B))[(trial - 1) % 4]

    async def inject(self, rig: VmRig) -> int:
        return await cut_power(rig, self.name, ZONES[zone_of(rig.victim)])

    async def undo(self, rig: VmRig) -> None:
        for machine in ZONES[zone_of(rig.victim)]:
            await restore_power(rig, machine)


class WitnessPowerCut(RoomPowerCut):
    """Cuts the power of the witness, which leads the store in every other trial."""

    def choose(self, trial: int) -> tuple[str, str]:
        return names.WITNESS, names.WITNESS if trial % 2 else ROOM_A


class LinkCut(ZoneFault):
    """Cuts all links between the rooms, which both still reach the witness. The room without the leader loses."""

    name = names.CUT_OFF

    def choose(self, trial: int) -> tuple[str, str]:
        return (ROOM_A, ROOM_B) if trial % 2 else (ROOM_B, ROOM_A)

    async def inject(self, rig: VmRig) -> int:
        at_ns = rig.record_fault(self.name, *names.HOSTS)
        await rig.machines.cut(links_between(ROOM_A, ROOM_B))
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        landed, evidence = await rig.machines.proof()
        rig.record_proof(self.name, landed, evidence)
        stale = [guest for guest in rig.hosts.guests() if guest.host in ZONES[zone_of(rig.victim)]]
        at_ns = time.monotonic_ns()
        await rig.machines.heal()
        await wait_for_stale_guests(rig, stale, at_ns)


class LinkCutUnderWitness(LinkCut):
    """Cuts the links between the rooms while the witness leads the store, so that both rooms keep their leases."""

    def choose(self, trial: int) -> tuple[str, str]:
        return names.WITNESS, names.WITNESS

    async def prepare(self, rig: VmRig) -> None:
        for vm in rig.vms:
            target = names.HOSTS[names.HOSTS.index(rig.host_of(vm)) - 1]
            rig.note(await rig.plasma("vm", "migrate", vm, "--to", target, "--with-disk"))

    async def arrange(self, rig: VmRig) -> None:
        await rig.until(
            lambda: all(rig.replicas(vm)[:1] == [rig.host_of(vm)] for vm in rig.vms),
            what="every VM's primary replica is on its host",
        )
