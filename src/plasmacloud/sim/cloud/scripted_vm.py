"""Stands in for the controller and the hosts of one VM. Unlike them, it lets a replaced guest keep writing."""

import asyncio
import random
import time

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.disk_copies import read_areas
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.oracle import DISK_BYTES, DiskOracle, Write
from plasmacloud.sim.cloud.storage import IMAGE_NAME
from plasmacloud.sim.kernel import Machine, Process
from plasmacloud.vmc.model.records import EXPORTS, OWNERS, VMS, Export, Owner, Phase, VmSpec, encode_record
from plasmacloud.vmc.model.snapshots import next_rollback
from plasmacloud.vmc.service.disk_reader import open_snapshot
from plasmacloud.vmc.service.snapshots.operations import create_snapshot, find_snapshot

_FENCE_S, _POLL_S = 10.0, 0.05


class ScriptedVm:
    """A VM whose generations take turns on the ``hosts``."""

    def __init__(self, cloud: Cloud, client: Client, name: str, hosts: list[Machine]) -> None:
        self._cloud, self._client, self._hosts = cloud, client, hosts
        self._rng = random.Random(cloud.kernel.rng.random())
        self.spec = VmSpec(name=name, uuid=self._rng.randbytes(8).hex(), image=IMAGE_NAME, disk_bytes=DISK_BYTES)
        self.oracle = cloud.oracles[name] = DiskOracle(name)
        self.guest = Guest(self.oracle, 0, self._rng)
        self.is_stopped = False
        self._owner = Owner(uuid=self.spec.uuid, generation=0, phase=Phase.STOPPED)
        self._process: Process | None = None
        self._export: Export | None = None
        self._assigning, self._changing = asyncio.Lock(), asyncio.Lock()
        self._restoring: list[Write | None] = []  # what the pending rollback has to write

    async def run(self) -> None:
        """Create the VM, and connect its guests to their exports until cancelled."""
        await self.change()
        await self.restart()
        async with self._client.mirror([EXPORTS]) as mirror:
            while True:
                revision, export = mirror.revision, self._cloud.records(EXPORTS, Export).get(self.spec.name)
                if export is not None and export != self._export:
                    await self._follow(export)
                await mirror.changed(revision, 60.0)

    async def _follow(self, export: Export) -> None:
        self._export = export
        self.oracle.fence(export.generation)
        if export.generation > self.guest.generation:
            self._cloud.note("unflushed-writes-lost")
            await self.restart(stopped=self.is_stopped)
        async with self._assigning:
            if export.generation != self.guest.generation or not export.name:
                return
            if self._restoring:
                self._cloud.note("rollback")
                self.oracle.flush(filter(None, self._restoring))
                self._restoring = []
            if self._owner.phase is Phase.FENCING:  # Servers assume that no guest runs in this phase.
                await self._assign(phase=Phase.RUNNING)
            self.guest.attach(export.address, export.name)

    async def change(self, **fields: object) -> None:
        """Change the VM's spec."""
        async with self._changing:
            self.spec = replace(self.spec, **fields)
            await self._client.put(VMS + self.spec.name, encode_record(self.spec))

    async def roll_back(self, after_s: float) -> None:
        """Take a snapshot, and return to it later, unless a fault or another step interferes."""
        name, oracle, world = f"r{self._rng.getrandbits(24)}", self.oracle, self.oracle.world
        try:
            began_s = world.now_s
            await create_snapshot(self._client, self.spec.name, name, None)
            snapshot = await find_snapshot(self._client, self.spec, name)
            async with open_snapshot(self._client, snapshot, None) as volumes:
                areas = await read_areas(volumes, {})
        except (PlasmaError, ClientError):
            return
        oracle.check_copy(f"the snapshot {name}", areas, began_s, world.now_s)
        await asyncio.sleep(after_s)
        await self.restart(stopped=True)
        async for _ in Polling(_FENCE_S, _POLL_S):
            if oracle.generation >= self.guest.generation:
                break
        async with self._assigning:
            is_fenced = self.is_stopped and oracle.generation >= self.guest.generation
            if is_fenced and not (oracle.damaged or self._restoring):
                self._restoring = [oracle.begin_write(None, oracle.generation, *area) for area in areas.items()]
                rollback = next_rollback(self.spec.rollback, snapshot.id, time.time_ns() // 10**6)
                await self.change(rollback=rollback, last_rollback=rollback)
        await self.restart()

    async def restart(self, *, stopped: bool = False) -> None:
        """Begin a generation, which has no guest if the VM is to be ``stopped``."""
        async with self._assigning:
            if self._process is not None:
                asyncio.get_running_loop().call_later(self._rng.choice((0.0, 2.0, 15.0)), self._process.kill)
            generation = max(self.guest.generation, self.oracle.generation) + 1
            self.guest = Guest(self.oracle, generation, random.Random(self._rng.random()))
            host = self._hosts[generation % len(self._hosts)]
            self._process, self.is_stopped = host.spawn(self.spec.name, self.guest.run), stopped
            phase, host_name = (Phase.STOPPED, "") if stopped else (Phase.FENCING, host.name)
            await self._assign(generation=generation, phase=phase, host=host_name)

    async def _assign(self, **fields: object) -> None:
        self._owner = replace(self._owner, **fields)
        await self._client.put(OWNERS + self.spec.name, encode_record(self._owner))
