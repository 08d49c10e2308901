"""Live migrations and drains as lab faults, optionally with a failure during the migration.

The failures take turns: the source loses power, the target's QEMU is killed, the source is partitioned, both agents are
killed, the target loses power, the source's QEMU is killed, and the storage server loses power.
"""

import asyncio
import random
import signal
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from plasmacloud.base.process_tree import send
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_in_sync, serving
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import RUNNING, VmRig
from plasmacloud.sandbox.network import isolate

MIGRATING: Final = "migrating"
_OLD_COPY_S: Final = 10.0
"""The time that a partitioned host gets to learn that its paused guest is stale, as in `vm-host-cut-off`."""
_BEGINS_S: Final = 15.0
_TICKS: Final = 10
_LONGEST_COPY_S: Final = 0.3
"""The longest migration of a lab guest. A random delay up to this long can hit every step of a migration."""


class Migrate(HostFault):
    """Live-migrates each VM of the host, one at a time."""

    name = names.MIGRATE

    async def inject(self, rig: VmRig) -> int:
        at_ns = rig.record_fault(self.name, rig.victim)
        for vm in rig.victim_vms:
            rig.note(await rig.plasma("vm", "migrate", vm))
        # The lab's watch may lag behind the command.
        await rig.store.until(
            lambda: rig.victim not in map(rig.host_of, rig.victim_vms), timeout=rig.plan.allowing_stalls(0.0)
        )
        moved = [vm for vm in rig.victim_vms if rig.host_of(vm) != rig.victim]
        rig.record_proof(self.name, bool(moved), f"migrated: {', '.join(moved) or 'none'}")
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        hit = [vm for vm, was in before.vms.items() if was.host == rig.victim]
        gone = await rig.store.until(
            lambda: all(rig.host_of(vm) != rig.victim and _runs(rig, vm) for vm in hit),
            timeout=rig.plan.recovery_deadline_s,
        )
        return gone and await rig.ticks(_TICKS)

    async def undo(self, rig: VmRig) -> None:
        rig.keep_victim_consoles()


class Drain(Migrate):
    """Drains the host, and undrains it once its VMs run elsewhere."""

    name = names.DRAIN

    async def inject(self, rig: VmRig) -> int:
        at_ns = rig.record_fault(self.name, rig.victim)
        said = await _on_host(rig, "drain", rig.victim, "--within", "0")
        landed = await rig.store.until(
            lambda: rig.victim in rig.store.names("drains"), timeout=rig.deadline_s(_BEGINS_S)
        )
        rig.record_proof(self.name, landed, said)
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        await super().undo(rig)
        rig.note(await _on_host(rig, "undrain", rig.victim))


class MigrateAndFail(HostFault):
    """Starts a migration, then kills or partitions one of its participants shortly afterwards."""

    name = names.MIGRATE_AND_FAIL
    cuts_power = True

    def __init__(self) -> None:
        self._off: list[str] = []
        self._storage = ""
        self._cut = False

    async def inject(self, rig: VmRig) -> int:
        vm = rig.victim_vms[0]
        seed = random.Random(f"{rig.plan.seed}/{rig.trial}")
        failures: list[Callable[[VmRig, str, str], Awaitable[str]]] = [
            self._power_off_source,
            self._kill_arriving,
            self._cut_off_source,
            self._kill_agents,
            self._power_off_target,
            self._kill_departing,
            self._power_off_storage,
        ]
        failure, delay_s = failures[(rig.trial - 1) % len(failures)], seed.uniform(0, _LONGEST_COPY_S)
        await all_in_sync(rig)
        self._storage = serving(rig, vm)
        migration = asyncio.create_task(rig.plasma("vm", "migrate", vm, "--no-wait"))
        begun = await rig.store.until(lambda: _phase(rig, vm) == MIGRATING, timeout=rig.deadline_s(_BEGINS_S))
        await asyncio.sleep(delay_s)
        owner = rig.owner(vm)
        target = owner.next_host if owner is not None and owner.next_host else rig.host_of(vm)
        at_ns = rig.record_fault(self.name, rig.victim)
        said = await failure(rig, rig.victim, target)
        evidence = f"{vm} was {_phase(rig, vm)}, {delay_s * 1e3:.0f} ms after it began migrating to {target}; {said}"
        rig.record_proof(self.name, begun, evidence)
        rig.note(await migration)
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        """Wait until every VM runs on some host and writes again."""
        seen = dict(rig.workload.seen)
        over = await rig.workload.wait(
            lambda: all(_runs(rig, vm) and rig.workload.seen[vm] >= seen[vm] + _TICKS for vm in rig.vms),
            timeout=rig.plan.recovery_deadline_s,
        )
        for vm, was in before.vms.items():
            if was.host == rig.victim:
                rig.keep_console(vm, rig.victim)  # the guest may still run here, so save its console before its disk
        return over

    async def undo(self, rig: VmRig) -> None:
        for off in self._off:
            await rig.hosts.cloud.power_on(off)
        self._off.clear()
        if self._cut:
            await rig.machines.heal()
            self._cut = False

            async def ended() -> bool:
                return len(rig.hosts.guests()) <= len(rig.vms)

            await rig.happens(ended, timeout=_OLD_COPY_S)  # the `runs-once` check reports any leftover

    async def _power_off(self, rig: VmRig, host: str) -> str:
        self._off.append(host)
        (proof,) = await rig.hosts.cloud.power_off(host)
        rig.record_dropped(host, proof.dropped)
        return proof.text

    async def _power_off_source(self, rig: VmRig, source: str, _target: str) -> str:
        return await self._power_off(rig, source)

    async def _power_off_target(self, rig: VmRig, _source: str, target: str) -> str:
        return await self._power_off(rig, target)

    async def _power_off_storage(self, rig: VmRig, _source: str, _target: str) -> str:
        return f"{self._storage} served its disk: {await self._power_off(rig, self._storage)}"

    async def _cut_off_source(self, rig: VmRig, source: str, _target: str) -> str:
        self._cut = True
        await rig.machines.cut(isolate(source, names.HOSTS))
        return f"{source} was cut off from the other hosts"

    async def _kill_agents(self, rig: VmRig, source: str, target: str) -> str:
        return _kill(f"agents of {source} and {target}", [*rig.hosts.agents(source), *rig.hosts.agents(target)])

    async def _kill_arriving(self, rig: VmRig, _source: str, target: str) -> str:
        return _kill(f"guests of {target}", [guest.pid for guest in rig.hosts.guests() if guest.host == target])

    async def _kill_departing(self, rig: VmRig, source: str, _target: str) -> str:
        return _kill(f"guests of {source}", [guest.pid for guest in rig.hosts.guests() if guest.host == source])


def _kill(what: str, pids: Sequence[int]) -> str:
    send(signal.SIGKILL, pids)
    return f"killed the {what}: {', '.join(map(str, pids)) or 'none found'}"


def _phase(rig: VmRig, vm: str) -> str:
    owner = rig.owner(vm)
    return owner.phase if owner is not None else "unowned"


def _runs(rig: VmRig, vm: str) -> bool:
    return _phase(rig, vm) == RUNNING


async def _on_host(rig: VmRig, command: str, host: str, *more: str) -> str:
    return await rig.plasma("host", command, host, *more)
