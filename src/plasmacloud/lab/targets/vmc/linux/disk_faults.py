"""Faults of the disk under a storage server: errors, hangs, slow syncs and a full file system.

Errors and hangs are injected into the server's write and sync calls, so reads are not affected. Either every write
fails or blocks, or one sync fails, or each sync takes 3.5 s. The server must keep running without the failed replica.
`vm-disk-storm` runs two guests, with three replicas if the seed is odd.
"""

import asyncio
import random
import time
from collections.abc import Sequence
from typing import Final

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault, cut_power, restore_power
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_tick
from plasmacloud.lab.targets.vmc.layout import POOL
from plasmacloud.lab.targets.vmc.linux.expectations import ANSWERS, Answer, ask_what_if, expect
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.store_records import ServerSeen
from plasmacloud.sandbox.disks.protocol import SyncAction, Syncs

HEAL_S: Final = 120.0
_HIT_S: Final = 60.0
_SLOW_MS: Final = 3500.0
_SLOW_S: Final = 7.0
_ROLES: Final = ("primary", "secondary")


async def all_healthy(rig: VmRig) -> None:
    """Wait until every storage server is up and reports no problem, and every disk has all its replicas."""

    def healthy() -> bool:
        servers = [rig.store.newest("servers", name, ServerSeen) for name in rig.store.names("servers")]
        sound = sum(server is not None and not server.problem and not server.full for server in servers)
        replicated = all(len(rig.replicas(vm)) == rig.hosts.replicas for vm in rig.vms)
        return sound == len(rig.hosts.storages) and replicated

    await rig.until(healthy, timeout=HEAL_S, what="all storage servers are healthy and all disks are replicated")


class StorageFault(HostFault):
    """Base class of the faults that begin and end with a healthy pool, and ask `what-if` in between."""

    cuts_power = True

    async def arrange(self, rig: VmRig) -> None:
        await all_healthy(rig)

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        over = await all_tick(rig)
        rig.recorder.append(ANSWERS, Answer(rig.trial, await ask_what_if(rig)))
        return over


class BrokenDisk(StorageFault):
    """Breaks the disk under the primary replica in odd trials, and under the secondary in even ones.

    Every second trial moves on to the next of ``actions``.
    """

    name = names.DISK_FAULT

    def __init__(self, *actions: SyncAction) -> None:
        self._actions = actions
        self._broken: list[str] = []
        self._server_pids: dict[str, int | None] = {}
        self._filled = ""  # the VM that has written a file to meet a full disk

    def choose(self, rig: VmRig, vm: str) -> tuple[SyncAction, Sequence[int]]:
        """Return this trial's fault, and the positions of its victims among the disk's replicas."""
        return self._actions[(rig.trial - 1) // 2 % len(self._actions)], [(rig.trial - 1) % 2]

    async def inject(self, rig: VmRig) -> int:
        action, positions = self.choose(rig, rig.victim_vms[0])
        self._broken = [rig.replicas(rig.victim_vms[0])[position] for position in positions]
        self._server_pids = {machine: rig.hosts.role_pid(machine, POOL) for machine in self._broken}
        at_ns = rig.record_fault(self.name, *self._broken)
        for machine in self._broken:
            await rig.hosts.disk_fault(machine, action, delay_ms=_SLOW_MS)
        if action is SyncAction.FULL:  # Its database may go on for minutes without needing new space.
            self._filled = rig.victim_vms[0]
            await rig.hosts.type(rig.host_of(rig.victim_vms[0]), rig.victim_vms[0], "fill")

        async def affected() -> list[int]:
            seen: list[Syncs] = [await rig.hosts.disk_fault(machine, SyncAction.LOOK) for machine in self._broken]
            return [each.failed + each.delayed for each in seen]

        async def hit() -> bool:
            return all(await affected())

        landed = await rig.happens(hit, timeout=_HIT_S)
        roles = " and ".join(_ROLES[min(position, 1)] for position in positions)
        evidence = f"{action.value} under the {roles} on {' and '.join(self._broken)} hit {sum(await affected())} calls"
        rig.record_proof(self.name, landed, evidence)
        if action is SyncAction.DELAY:
            await asyncio.sleep(_SLOW_S)
            await self._repair(rig)
        elif action is not SyncAction.FAIL:  # After one failed sync, the replica may be back before the lab looks.
            gone = await rig.store.until(
                lambda: not {*self._broken} & {*rig.replicas(rig.victim_vms[0])}, timeout=rig.deadline_s(_HIT_S)
            )
            expect(
                rig,
                "dropped",
                gone,
                f"after {action.value} on {self._broken}, in sync: {rig.replicas(rig.victim_vms[0])}",
            )
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        for machine in filter(rig.machines.running, self._broken):
            pid = rig.hosts.role_pid(machine, POOL)
            running = pid is not None and pid == self._server_pids[machine]  # The supervisor would restart it.
            expect(rig, "server-survived", running, f"the server on {machine} {'runs' if running else 'exited'}")
        await self._repair(rig)
        await all_healthy(rig)
        if filled := self._filled:
            self._filled = ""
            await rig.hosts.type(rig.host_of(filled), filled, "trim")

    async def _repair(self, rig: VmRig) -> None:
        for machine in self._broken:
            await rig.hosts.disk_fault(machine, SyncAction.PASS)


class TwoBrokenDisks(BrokenDisk):
    """Breaks the disks under two of three replicas at once. Each replica in turn is the one that survives."""

    def choose(self, rig: VmRig, vm: str) -> tuple[SyncAction, Sequence[int]]:
        survivor = -rig.trial % 3
        return SyncAction.ERROR, [position for position in range(3) if position != survivor]


class FullDisk(StorageFault):
    """Fills the real file system under the primary replica in odd trials, and under the secondary in even ones."""

    name = names.DISK_FULL
    cuts_power = False
    _full = ""

    async def inject(self, rig: VmRig) -> int:
        self._full = rig.replicas(rig.victim_vms[0])[(rig.trial - 1) % 2]
        at_ns = rig.record_fault(self.name, self._full)
        free = await asyncio.to_thread(rig.hosts.fill_disk, self._full)
        rig.record_proof(self.name, free == 0, f"{self._full} has {free} bytes free")
        await rig.hosts.type(rig.host_of(rig.victim_vms[0]), rig.victim_vms[0], "fill")
        gone = await rig.store.until(
            lambda: self._full not in rig.replicas(rig.victim_vms[0]), timeout=rig.deadline_s(_HIT_S)
        )
        expect(rig, "dropped", gone, f"after {self._full} filled up, in sync: {rig.replicas(rig.victim_vms[0])}")
        row = ""

        async def reported() -> bool:
            # The server deletes its dropped replica and may report that space as free until the lab has taken it too.
            nonlocal row
            deleted = not any(rig.hosts.pool_files(self._full))
            await asyncio.to_thread(rig.hosts.fill_disk, self._full)
            listed = await rig.plasma("pool", "list")
            row = next((line for line in listed.splitlines() if f" {self._full} " in line), "")
            return deleted and "full" in row

        await rig.happens(reported, timeout=_HIT_S)
        expect(rig, "called-full", "full" in row, f"pool list: {' '.join(row.split())}")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        rig.hosts.free_disk(self._full)
        await rig.hosts.type(rig.host_of(rig.victim_vms[0]), rig.victim_vms[0], "trim")
        await all_healthy(rig)


class DiskStorm(BrokenDisk):
    """A random disk fault, a power cut, or both. Only a machine that may die according to `what-if` loses power."""

    def __init__(self) -> None:
        super().__init__(SyncAction.ERROR, SyncAction.HANG, SyncAction.FULL, SyncAction.FAIL, SyncAction.DELAY)
        self._chance = random.Random()
        self._off = ""

    def choose(self, rig: VmRig, vm: str) -> tuple[SyncAction, Sequence[int]]:
        return self._chance.choice(self._actions), [self._chance.randrange(len(rig.replicas(vm)))]

    async def inject(self, rig: VmRig) -> int:
        self._chance.seed(f"{rig.plan.seed} {rig.trial}")
        self._broken, self._off, at_ns = [], "", time.monotonic_ns()
        kind = self._chance.choice(("disk", "power", "both", "both"))
        if kind != "power":
            at_ns = await super().inject(rig)
            await all_tick(rig)
        if kind != "disk":
            may_die = await ask_what_if(rig)
            if may_die or kind == "power":
                self._off = self._chance.choice(may_die or names.HOSTS)
                await cut_power(rig, names.POWER_OFF, [self._off])
                back = await all_tick(rig)
                expect(rig, "came-back", back, f"the guests {'commit' if back else 'stall'} while {self._off} is off")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        if self._off:
            self._broken = [machine for machine in self._broken if machine != self._off]  # A power cut ends the fault.
            await restore_power(rig, self._off)
        await super().undo(rig)
