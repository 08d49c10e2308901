"""Stands in for the controller and the hosts of one VM. Unlike them, it lets a replaced guest keep writing."""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError, Txn, mod_revision, put
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.disk_copies import read_areas
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.oracle import AREAS, DATA, DATA_BYTES, DISK_BYTES, DiskOracle, Write
from plasmacloud.sim.cloud.storage import IMAGE_NAME
from plasmacloud.sim.kernel import Machine, Process
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, Owner, Phase, VmSpec, Volume, encode_record
from plasmacloud.vmc.model.storage_records import Copies, Export, volume_export_name
from plasmacloud.vmc.service.disk_reader import open_snapshot
from plasmacloud.vmc.service.snapshots.operations import create_snapshot, find_snapshot, read_spec
from plasmacloud.vmc.service.snapshots.rollback import request_rollback

LOST_WRITES = "unflushed-writes-lost"
_FENCE_S, _POLL_S = 10.0, 0.05
_REQUEST_S, _DELIVERY_S = 30.0, 0.2
_DATA_VOLUME = Volume(name=DATA, size_bytes=DATA_BYTES)


class ScriptedVm:
    """A VM whose generations take turns on the ``hosts``. With ``areas``, a restore has already created it."""

    def __init__(
        self, cloud: Cloud, client: Client, name: str, hosts: list[Machine], areas: Mapping[int, bytes] | None = None
    ) -> None:
        self.name, self._cloud, self._client, self._hosts = name, cloud, client, hosts
        self._rng = random.Random(cloud.kernel.rng.random())
        uuid = self.spec.uuid if areas else self._rng.randbytes(8).hex()
        self.oracle = cloud.oracles[name] = DiskOracle(name, areas)
        self.guest = Guest(self.oracle, 0, self._rng)
        self.is_stopped = False
        self._owner = Owner(uuid=uuid, generation=0, phase=Phase.STOPPED)
        self._process: Process | None = None
        self._export: Export | None = None
        self._attached: dict[str, tuple[str, str]] = {}  # by volume: the guest's address and export
        self._assigning, self.maintaining = asyncio.Lock(), asyncio.Lock()
        self._restoring: list[Write] = []  # what the pending rollback has to write
        self._erasing: list[Write] = []  # the zeros of a deleted volume, until it is plugged in again
        if not areas:
            volumes = (_DATA_VOLUME,) if cloud.kernel.rng_for(name).random() < 0.5 else ()
            spec = VmSpec(name=name, uuid=uuid, image=IMAGE_NAME, disk_bytes=DISK_BYTES, volumes=volumes)
            cloud.store.execute("Put", put(VMS + name, encode_record(spec)).message().SerializeToString())
        self._wants_data = any(not volume.deleted for volume in self.spec.volumes)

    @property
    def spec(self) -> VmSpec:
        return self._cloud.records(VMS, VmSpec)[self.name]

    @property
    def rollback_fails(self) -> bool:
        """Whether the pool waits for the operator to repeat a restore."""
        return self._export is not None and self._export.rollback_fails

    @property
    def is_busy(self) -> bool:
        return self.maintaining.locked() or bool(self._restoring)

    @property
    def is_fenced(self) -> bool:
        """Whether the pool has closed the exports of all earlier guests."""
        return self.oracle.generation >= self.guest.generation

    async def run(self) -> None:
        """Start the VM, and connect its guests to their exports until cancelled."""
        await self.restart()
        async with self._client.mirror([EXPORTS]) as mirror:
            while True:
                revision, export = mirror.revision, self._cloud.records(EXPORTS, Export).get(self.name)
                if export is not None and export != self._export:
                    await self._follow(export)
                await mirror.changed(revision, 60.0)

    async def _follow(self, export: Export) -> None:
        self._export = export
        self.oracle.fence(export.generation)
        if export.generation > self.guest.generation:
            self._cloud.note(LOST_WRITES)
            await self.restart(stopped=self.is_stopped)
        async with self._assigning:
            if export.generation != self.guest.generation or not export.name:
                self._attached = {}
                return
            if self._restoring:
                self._cloud.note("rollback")
                self.oracle.flush(self._restoring)
                self._restoring = []
            if self._owner.phase is Phase.FENCING:  # Servers assume that no guest runs in this phase.
                await self._assign(phase=Phase.RUNNING)
            self._attach(export)

    def _attach(self, export: Export) -> None:
        if DATA in export.volumes and DATA not in self.oracle.volumes and self._wants_data:
            self._cloud.note("volume-plugged-again" if self._erasing else "volume-plugged")
            self.oracle.volumes.append(DATA)
            self.oracle.flush(self._erasing)
        for volume in self.oracle.volumes:
            place = export.address, volume_export_name(export.name, volume)
            if self._attached.get(volume) != place:
                self._attached[volume] = place
                self.guest.attach(*place, volume)

    async def change(self, **fields: object) -> None:
        """Change the VM's spec."""
        while True:
            spec, revision = await read_spec(self._client, self.name)
            changed = put(VMS + self.name, encode_record(replace(spec, **fields)))
            if (await self._client.txn(Txn().when(mod_revision(VMS + self.name) == revision).then(changed))).succeeded:
                return

    async def hot_plug(self) -> str:
        """Unplug and delete the second volume, or add a blank one of its name once the pool has deleted it."""
        if self.is_busy:
            return "is busy"
        async with self.maintaining:
            if DATA in self.oracle.volumes:
                self._wants_data = False
                self.oracle.volumes.remove(DATA)
                self._attached.pop(DATA, None)
                self.guest.unplug(DATA)
                self._erasing = self.oracle.begin_overwrite({at: bytes(length) for at, length in AREAS[DATA]})
                await self.change(volumes=(replace(_DATA_VOLUME, deleted=True),))
                return "loses its second volume"
            records = self._cloud.records(COPIES, Copies).get(self.spec.disk), self._export
            if self._wants_data or any(record and DATA in record.volumes for record in records):
                return "waits for the pool"
            self._wants_data = True
            await self.change(volumes=(_DATA_VOLUME,))
            return "gets a second volume"

    async def roll_back(self, after_s: float) -> None:
        """Take a snapshot, and return to it later, unless a fault or another step interferes."""
        name, world = f"r{self._rng.getrandbits(24)}", self.oracle.world
        try:
            began_s = world.now_s
            await create_snapshot(self._client, self.name, name, None)
            snapshot = await find_snapshot(self._client, self.spec, name)
            async with open_snapshot(self._client, snapshot, None) as volumes:
                areas = await read_areas(volumes, {})
        except (PlasmaError, ClientError):
            return
        self.oracle.check_copy(f"the snapshot {name}", areas, began_s, world.now_s)
        await asyncio.sleep(after_s)
        await self.overwrite(areas, lambda: request_rollback(self._client, self.name, name, None))

    async def overwrite(self, areas: Mapping[int, bytes], request: Callable[[], Awaitable[object]]) -> None:
        """Stop the VM, make a request that rolls it back to ``areas`` or has no effect, and start it again."""
        if self.maintaining.locked() or (self._restoring and not self.rollback_fails):
            return
        async with self.maintaining:
            await self.change(running=False)
            await self.restart(stopped=True)
            async for _ in Polling(_FENCE_S, _POLL_S):
                if self.is_fenced or self.rollback_fails:
                    writes, earlier = self.oracle.begin_overwrite(areas), self.spec.last_rollback
                    with contextlib.suppress(PlasmaError, ClientError, TimeoutError):
                        await asyncio.wait_for(request(), _REQUEST_S)
                    await asyncio.sleep(_DELIVERY_S)
                    if self.spec.last_rollback == earlier:
                        self.oracle.withdraw(writes)
                    else:
                        self._restoring = writes
                    break
            await self.change(running=True)
        await self.restart()

    async def restart(self, *, stopped: bool = False) -> None:
        """Begin a generation, which has no guest if the VM is to be ``stopped``, or is being overwritten."""
        async with self._assigning:
            stopped |= not self.spec.running
            if self._process is not None:
                asyncio.get_running_loop().call_later(self._rng.choice((0.0, 2.0, 15.0)), self._process.kill)
            generation = max(self.guest.generation, self.oracle.generation) + 1
            self.guest, self._attached = Guest(self.oracle, generation, random.Random(self._rng.random())), {}
            host = self._hosts[generation % len(self._hosts)]
            self._process, self.is_stopped = host.spawn(self.name, self.guest.run), stopped
            phase, host_name = (Phase.STOPPED, "") if stopped else (Phase.FENCING, host.name)
            await self._assign(generation=generation, phase=phase, host=host_name)

    async def _assign(self, **fields: object) -> None:
        self._owner = replace(self._owner, **fields)
        await self._client.put(OWNERS + self.name, encode_record(self._owner))
