"""The profile ``restores``: like ``backups`` and ``drives``, with live restores that are slow enough to meet faults.

Two real feeders run on the machine that has the backups. They may be killed, frozen, cut off, or find no chunks.
One of them may be unable to read the destination until the end of the run, and restores must finish all the same.
"""

import asyncio
import errno
import functools
import json
import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import ClassVar, NamedTuple

import msgspec

from plasmacloud.backup.catalog.registry import Destination, Destinations, Secrets
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.services import feeder
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.client import Client
from plasmacloud.sim.cloud.backups import FOLDER, BackupCloud, Restorable
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.drives import DriveCloud
from plasmacloud.sim.cloud.oracle import AREAS, BLOCK_BYTES, locate
from plasmacloud.sim.cloud.server_cloud import ServerCloud
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import duration_s
from plasmacloud.sim.kernel import Machine, Process, current_process
from plasmacloud.sim.kernel.descriptors import os_error
from plasmacloud.sim.kernel.drive import Inode
from plasmacloud.sim.kernel.threads import current_thread
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.records import COPIES
from plasmacloud.vmc.model.storage_records import Copies

_TOP, _FEEDERS = "/backups", ("feeder1", "feeder2")
_HEADER_BYTES, _REGION_BYTES = 64 << 10, 64 << 20


class _BrokenMount(NamedTuple):
    """One feeder's reads below ``path`` hang, as on a hard NFS mount, or else fail, as on a soft one."""

    feeder: str = ""
    path: str = ""
    hangs: bool = False


class RestoreCloud(BackupCloud, DriveCloud):
    async def start(self) -> None:
        self._choice, self._sources = self.kernel.rng_for("restores"), dict[str, Mapping[int, bytes]]()
        self._feeders: dict[str, Process] = {}
        self._pause_s = self._choice.choice((0.0, 1.0, 5.0, 15.0))
        self.kernel.patch(feeder._Transfer, "_yield_to_guests", lambda _: asyncio.sleep(self._pause_s))
        await super().start()
        self._mount, drive = _BrokenMount(), self._machine.drive
        self.kernel.patch(drive, "access", functools.partial(self._access_destination, drive.access))
        await self._run(lambda client: claim_home(client, FolderDestination(Path(_TOP)), "backup"), None)
        for name in _FEEDERS:
            await self._client.put(DESTINATIONS + name, '[""]')
        self.in_background(self._keep_feeding())
        await self._burst(self._choice)
        await asyncio.sleep(2.0)
        await self._choice.choice((self._restore_in_place, self._restore_as_new))(self._choice)

    def _add_server(self, machine: Machine, host: str = "") -> None:
        has_drives = self.kernel.rng_for("drives").random() < 0.3
        (DriveCloud if has_drives else ServerCloud)._add_server(self, machine, host)
        self.servers[-1].overlay = functools.partial(self._with_backup_data, self.servers[-1])

    def _live_source(self, client: Client, chosen: Restorable) -> LiveSource | None:
        self._sources[chosen.backup.name] = chosen.areas
        return LiveSource(client, chosen.backup, "default") if self._choice.random() < 0.9 else None

    def _with_backup_data(self, server: StorageServer, disk: str, address: int, data: bytes) -> bytes:
        """Replace the blocks that a replica's durable map calls missing. This reads the map without the product."""
        stored, (volume, offset) = server.volume(disk, ARRIVALS), locate(address)
        header = json.loads((stored and stored.durable.read(0, _HEADER_BYTES).rstrip(b"\0")) or '{"sizes": {}}')
        if stored is None or volume not in header["sizes"]:
            return data
        table_at = _HEADER_BYTES
        for name in list(header["sizes"])[: list(header["sizes"]).index(volume)]:
            table_at += (1 - (-header["sizes"][name] // _REGION_BYTES)) * BLOCK_BYTES
        start = max(at for at, _ in AREAS[volume] if at <= address)
        saved, result = self._sources[header["rollback"].split(":")[2].rpartition("-")[0]][start], bytearray(data)
        for at in range(offset - offset % BLOCK_BYTES, min(offset + len(data), header["sizes"][volume]), BLOCK_BYTES):
            region, block = at // _REGION_BYTES, at % _REGION_BYTES // BLOCK_BYTES
            bits = int.from_bytes(stored.durable.read(table_at + (1 + region) * BLOCK_BYTES + block // 8, 1))
            if not (bits >> block % 8 & 1 or any(stored.durable.read(table_at + region, 1))):
                first, end = max(at, offset) - offset, min(at + BLOCK_BYTES - offset, len(data))
                result[first:end] = saved[address - start + first : address - start + end]
        return bytes(result)

    async def _keep_feeding(self) -> None:
        async def feed(name: str) -> None:
            secrets = Secrets(self._key) if self._key else msgspec.UNSET
            async with self.connect() as client:
                destinations = Destinations([Destination(name="", place=_TOP, secrets=secrets)])
                await feeder.Feeder(client, name, None, destinations).run()

        while True:
            for name in _FEEDERS:
                if self._machine.is_on and not (name in self._feeders and self._feeders[name].is_alive):
                    self._feeders[name] = self._machine.spawn(name, functools.partial(feed, name))
            await asyncio.sleep(4.0)

    def _access_destination(self, access: Callable[[str, Inode], None], operation: str, inode: Inode) -> None:
        mount = self._mount
        is_hit = operation == "read" and current_process().name == mount.feeder
        if is_hit and (folder := inode.drive.find(mount.path)) and inode in folder.walk():
            self.note("feeder-cannot-read")
            if not mount.hangs:
                raise os_error(errno.EIO)
            while self._mount is mount:
                current_thread().block(5.0)
        access(operation, inode)

    def _unfinished(self) -> str:
        disks = (disk for disk, copies in self.records(COPIES, Copies).items() if ARRIVALS in copies.volumes)
        return next((f"{disk} still depends on its backup" for disk in disks), "")

    def _check_replicas(self) -> None:
        if self._unfinished():
            self.note("fault-during-live-restore")
        super()._check_replicas()

    # Steps

    async def _disturb_feeders(self, rng: random.Random) -> str:
        await self._aim(rng)
        how, lasts_s = rng.choice(("killed", "frozen", "frozen", "cut off")), duration_s(rng)
        for process in rng.sample(list(self._feeders.values()), min(len(self._feeders), rng.choice((1, 2)))):
            if how == "killed":
                process.kill()
            elif how == "frozen" and process.is_alive:
                process.pause()
                self._loop.call_later(lasts_s, process.resume)
        for other in rng.sample([self.store_machine, *(it.machine for it in self.servers)], 2 * (how == "cut off")):
            self.kernel.network.cut(self._machine, other)
            self._loop.call_later(lasts_s, self.kernel.network.heal, self._machine, other)
        return f"{how} for {lasts_s} s"

    async def _break_mount(self, rng: random.Random) -> str:
        """Keep one feeder from reading the chunks or the whole destination. This repairs the mount of the other."""
        self._mount = _BrokenMount(rng.choice(_FEEDERS), rng.choice((f"{FOLDER}/chunks", _TOP)), rng.random() < 0.5)
        return f"the reads of {self._mount.feeder} in {self._mount.path} {'hang' if self._mount.hangs else 'fail'}"

    async def _hide_chunks(self, rng: random.Random) -> None:
        """Let the destination lack all chunks, or everything, for a while. No command runs meanwhile."""

        async def run() -> None:
            path = Path(rng.choice((f"{FOLDER}/chunks", FOLDER)))
            if (parent := self._machine.drive.find(str(path.parent))) and (hidden := parent.entries.get(path.name)):
                del parent.entries[path.name]
                await asyncio.sleep(duration_s(rng))
                parent.entries[path.name] = hidden

        self._in_turn(run)

    async def finish(self) -> None:
        self._pause_s = 0.0
        async with self._turn:
            self._machine.drive.heal()
        await self._recover()
        await self._expect("restore-finishes", self._unfinished)
        await super().finish()

    operations = ("restore-in-place", "restore-as-new", "restore-in-place", *DriveCloud.operations[1:])
    essential = ()
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{kind: step for kind, step in BackupCloud.steps.items() if kind not in ("damage-chunk", "hide-metadata")},
        **DriveCloud.steps,
        "drain-drive": (2, DriveCloud._drain_drive),
        "take-backup": (1, BackupCloud._take_backup),
        "disturb-feeders": (4, _disturb_feeders),
        "break-mount": (4, _break_mount),
        "hide-chunks": (1, _hide_chunks),
    }
