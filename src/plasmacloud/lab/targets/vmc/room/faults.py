"""The interruptions of the network, and a power cut beside guests that depend on the machine's replicas."""

import asyncio
import time
from itertools import permutations
from typing import Final

from plasmacloud.base.tasks import run_all
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault, PowerCut
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_in_sync, all_tick
from plasmacloud.lab.targets.vmc.observations import ClusterState, Interruption
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S
from plasmacloud.sandbox.network import isolate
from plasmacloud.sandbox.network.cables import Cables
from plasmacloud.verify.events import FaultInjected

UNPLUGGED_S: Final = (10, 5, 3)
"""How long the cable is out in each trial."""
SWITCH_REBOOTS_S: Final = ((30, 0), (5, 35), (120, 0), (5, 0), (30, 45), (120, 35))
"""How long the switch is off in each trial, and how much later than the others one port begins to forward."""
_RESTART_DUE_S: Final = DEFAULT_RESTART_DELAY_S + 6
"""The delay begins when the lease of 3 s ends, and a restarted guest needs a moment for its first write."""
_FORGIVEN_S: Final = 10 * DEFAULT_RESTART_DELAY_S
"""A host's absences add up. One pass through `UNPLUGGED_S` fits into the delay, and this long restores all of it."""
_STEADY_S: Final = 4.0
"""How long the lab watches the guests after they have resumed, because a disk may still move."""


async def spread_guests(rig: VmRig) -> None:
    """Give each host one guest: away from its primary replica before an odd trial, and beside it before an even one."""
    await rig.until(lambda: all(len(rig.replicas(vm)) > 1 for vm in rig.vms), what="every disk has two replicas")
    wants_local = rig.progress.trial % 2 == 0

    def merit(hosts: tuple[str, ...]) -> tuple[int, int]:
        places = list(zip(rig.vms, hosts, strict=True))
        fitting = sum((rig.replicas(vm)[:1] == [host]) == wants_local for vm, host in places)
        return fitting, sum(rig.host_of(vm) == host for vm, host in places)

    async def move(vm: str, host: str) -> None:
        if rig.host_of(vm) != host:
            rig.note(await rig.plasma("vm", "migrate", vm, "--to", host))
            await rig.until(lambda: rig.host_of(vm) == host, what=f"{vm} runs on {host}")

    rig.doing("placing the guests")
    best = max(permutations(names.HOSTS), key=merit)
    await run_all(*map(move, rig.vms, best))
    await all_in_sync(rig)


class ReplugCable(HostFault):
    """Unplugs the host's only cable, and plugs it in again within the restart delay."""

    name = names.REPLUG_CABLE
    _began_ns = 0

    async def arrange(self, rig: VmRig) -> None:
        passes, step = divmod(rig.progress.trial - 1, len(UNPLUGGED_S))
        if passes and not step and not self.hits_all:
            rig.doing("waiting until the hosts have their whole restart delay again")
            await self._wait(UNPLUGGED_S[-1] + _FORGIVEN_S)
        await spread_guests(rig)

    async def inject(self, rig: VmRig) -> int:
        cables = await self._unplug(rig, (rig.victim,))
        await self._wait(UNPLUGGED_S[(rig.trial - 1) % len(UNPLUGGED_S)])
        proof = await cables.plug()
        landed = proof.landed and proof.seconds < DEFAULT_RESTART_DELAY_S
        rig.record_proof(self.name, landed, proof.text)
        rig.recorder.append(names.INTERRUPTIONS, Interruption(rig.trial, proof.began_ns, proof.ended_ns))
        return self._began_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        is_over = await all_tick(rig)
        await asyncio.sleep(_STEADY_S)
        if rig.trial == rig.plan.trials:
            await self._wait(_RESTART_DUE_S)
        for vm in rig.victim_vms:
            rig.keep_console(vm, before.vms[vm].host)
        return is_over

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: `inject` has brought the network back."""

    async def _unplug(self, rig: VmRig, hosts: tuple[str, ...]) -> Cables:
        cables = Cables(rig.machines, hosts)
        self._began_ns = await cables.unplug()
        rig.record(FaultInjected, at_ns=self._began_ns, fault=self.name, nodes=hosts)
        return cables

    async def _wait(self, seconds: float) -> None:
        """Wait until this time has passed since the fault began."""
        await asyncio.sleep(seconds - (time.monotonic_ns() - self._began_ns) / 1e9)


class RebootSwitch(ReplugCable):
    """Takes all ports down. In some trials, the victim's port then forwards much later than the others."""

    name = names.REBOOT_SWITCH
    hits_all = True

    async def inject(self, rig: VmRig) -> int:
        off_s, late_s = SWITCH_REBOOTS_S[(rig.trial - 1) % len(SWITCH_REBOOTS_S)]
        cables = await self._unplug(rig, names.HOSTS)
        if late_s:
            await rig.machines.cut(isolate(rig.victim, names.HOSTS))
        await self._wait(off_s)
        proof = await cables.plug()
        landed, evidence, ended_ns = proof.landed, proof.text, proof.ended_ns
        if late_s:
            await self._wait(off_s + late_s)
            was_blocked, counters = await rig.machines.proof()
            landed, ended_ns = landed and was_blocked, time.monotonic_ns()
            await rig.machines.heal()
            evidence += f"; the port of {rig.victim} forwarded {late_s} s later; {counters}"
        rig.record_proof(self.name, landed, evidence)
        rig.recorder.append(names.INTERRUPTIONS, Interruption(rig.trial, proof.began_ns, ended_ns))
        return self._began_ns


class PowerCutBesideGuests(PowerCut):
    """Cuts the power of a machine that has replicas of the other hosts' guests."""

    async def arrange(self, rig: VmRig) -> None:
        await spread_guests(rig)
