"""Stands in for the controller and the hosts of one VM. Unlike them, it lets a replaced guest keep writing."""

import asyncio
import random

from plasmacloud.client import Client
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.oracle import DISK_BYTES, DiskOracle
from plasmacloud.sim.cloud.storage import IMAGE_NAME
from plasmacloud.sim.kernel import Machine, Process
from plasmacloud.vmc.model.records import EXPORTS, OWNERS, VMS, Export, Owner, Phase, VmSpec, encode_record


class ScriptedVm:
    """A VM whose generations take turns on the ``hosts``."""

    def __init__(self, cloud: Cloud, client: Client, name: str, hosts: list[Machine]) -> None:
        self._cloud, self._client, self._hosts = cloud, client, hosts
        self._rng = random.Random(cloud.kernel.rng.random())
        self.spec = VmSpec(name=name, uuid=self._rng.randbytes(8).hex(), image=IMAGE_NAME, disk_bytes=DISK_BYTES)
        self.oracle = cloud.oracles[name] = DiskOracle(name)
        self.guest = Guest(self.oracle, 0, self._rng)
        self.is_stopped = False
        self._process: Process | None = None
        self._export: Export | None = None
        self._assigning = asyncio.Lock()

    async def run(self) -> None:
        """Create the VM, and connect its guests to their exports until cancelled."""
        await self._client.put(VMS + self.spec.name, encode_record(self.spec))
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
        elif export.generation == self.guest.generation and export.name:
            self.guest.attach(export.address, export.name)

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
            owner = Owner(uuid=self.spec.uuid, generation=generation, phase=phase, host=host_name)
            await self._client.put(OWNERS + self.spec.name, encode_record(owner))
