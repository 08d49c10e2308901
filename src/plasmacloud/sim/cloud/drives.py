"""The profile ``drives``: like ``disks``, but each server has further drives, between which its files move."""

import asyncio
import contextlib
import random
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.disks import DiskCloud
from plasmacloud.sim.cloud.storage import DATA_DIR
from plasmacloud.sim.cloud.storage_steps import choose_server, duration_s, replicas
from plasmacloud.sim.kernel import Machine
from plasmacloud.vmc.model.drives import DRIVE_DRAINS, drain_key
from plasmacloud.vmc.service.requests.pool_requests import DriveDrain, drain_drive


class DriveCloud(DiskCloud):
    def _add_server(self, machine: Machine, host: str = "") -> None:
        for name in ("hdd1", "hdd2")[: self.kernel.rng_for(machine.name).choice((1, 1, 2))]:
            machine.mount(name)
        super()._add_server(machine, host)

    async def _drain_drive(self, rng: random.Random) -> str:
        """Drain the drive of a volume. The operator may cancel that a few times, so that the move has to resume."""
        server, (disk, oracle, _) = choose_server(self, rng), rng.choice([*replicas(self)] or [("", None, [])])
        if oracle is None or (file := server.volume(disk, rng.choice(oracle.volumes))) is None:
            return f"{server.name} has no such volume"
        mount = next(path for path, drive in server.machine.drives.items() if drive is file.drive)
        path, attempts = DATA_DIR if mount == "/" else mount, rng.choice((1, 2, 4))

        async def drain() -> None:
            for lasts_s in (*(rng.uniform(0.5, 3) for _ in range(attempts - 1)), 5 + duration_s(rng)):
                with contextlib.suppress(PlasmaError):
                    await drain_drive(self._client, DriveDrain(server=server.name, path=path, draining=True))
                await asyncio.sleep(lasts_s)
                await self._client.delete(drain_key(server.name, path))
                await asyncio.sleep(rng.uniform(0.5, 2))
                await self._burst(rng)

        self.in_background(drain())
        return f"{server.name}:{path} in {attempts} attempts"

    async def _recover(self) -> None:
        for drive in self.store.records(DRIVE_DRAINS):
            await self._client.delete(drive)
        await super()._recover()

    operations = ("drain-drive", "drain-drive", *DiskCloud.operations)
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {**DiskCloud.steps, "drain-drive": (15, _drain_drive)}
    essential: ClassVar[tuple[str, ...]] = ("drain-drive",)
