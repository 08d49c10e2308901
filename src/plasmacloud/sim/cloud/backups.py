"""The profile ``backups``: like ``disks``, with the real backup, prune and restore on a machine that has a folder.

One command runs at a time, in a process that may be killed or lose power. After each, every backup that counts as
verified is read, and must hold the bytes of one moment of the attempt that finished it. Every held backup must exist.
A copy of the folder must keep what it has received, whatever happens to its origin.
Twins are further names for the same disk, whose backups borrow chunks while their lender is backed up and pruned.
"""

import asyncio
import functools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar, NamedTuple

from plasmacloud.backup.chunks.manifest import BORROWING_LAYOUT, Manifest
from plasmacloud.backup.chunks.names import own_name
from plasmacloud.backup.chunks.reader import ChunkDamaged
from plasmacloud.backup.chunks.references import read_list
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import BackupDestination, FolderDestination
from plasmacloud.backup.holds import hold_backup, holding, release_backup
from plasmacloud.backup.integrity import check_source
from plasmacloud.backup.management.copy_retention import CopyRetention
from plasmacloud.backup.management.copying import copy_backups
from plasmacloud.backup.management.deletion import Selected, delete_backups
from plasmacloud.backup.pruning import prune_source, remove_backups
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import BY_COMMAND, Backup
from plasmacloud.backup.retention import Retention
from plasmacloud.backup.services.disk_restore import restore_in_place
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.backup.services.vm_restore import VmRestore
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.backup.services.volume_upload import VolumeUpload
from plasmacloud.backup.templates import Family, Relative
from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client, ClientError
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.disks import DiskCloud
from plasmacloud.sim.cloud.oracle import AREAS, locate
from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.storage_steps import duration_s, hang_in_sync
from plasmacloud.sim.cloud.store_client import RequestDelay
from plasmacloud.sim.kernel import current_process
from plasmacloud.sim.runtime.disk import SECTOR_BYTES
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import VMS

_VM, _RESTORED = "db", "restored"
FOLDER = f"/backups/vms/{_VM}"
_ORIGIN, _VAULT = FolderDestination(Path(FOLDER).parents[1]), FolderDestination(Path("/vault"))
_COMMAND_S = 25.0
"""The operator interrupts a command that takes longer."""
_Command = Callable[[Client], Awaitable[object]]


class Restorable(NamedTuple):
    backup: Backup
    areas: dict[int, bytes]


class _TimedSource(VmSource):
    """Notes, by the backup's name, between which times its data was read."""

    def __init__(self) -> None:
        super().__init__(_VM, None)
        self.periods: dict[str, tuple[float, float]] = {}

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        world = current_process().kernel.world
        began_s, manifest = world.now_s, await super().save_chunks(client, writer)
        self.periods[writer.name] = began_s, world.now_s
        return manifest


class _Twin(_TimedSource):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.below, self.relatives, self.may_share = f"vms/{name}", list[str](), True
        self.place = FolderDestination(Path(FOLDER).with_name(name))

    async def family(self, client: Client) -> Family:
        uuid = (await self._settings(client)).spec.uuid
        return Family(_VM if self.may_share else "", [Relative(name, uuid) for name in self.relatives])


class BackupCloud(DiskCloud):
    async def start(self) -> None:
        rng = self.kernel.rng_for("backups")
        self._machine, self._place = self.kernel.add_machine("backup"), FolderDestination(Path(FOLDER))
        self._machine.drive.install("/proc/self/mounts", b"/dev/sda / ext4 rw 0 0\n")  # The copy is on a local drive.
        self._source, self._key, self._keep = _TimedSource(), rng.choice((None, bytes(32))), rng.choice((1, 2, 4))
        self._restorable: list[Restorable] = []  # newest first
        self._twins = {name: _Twin(name) for name in ("twin1", "twin2")}
        self._damaged_chunks: set[str] = set()
        self._held: dict[str, Backup] = {}  # by holder
        self._copied: set[tuple[str, str]] = set()  # the source and name of each copy that was read intact
        self._turn = asyncio.Lock()
        await super().start()

    # Commands and their check

    async def _run(self, command: _Command, rng: random.Random | None, delay: RequestDelay | None = None) -> bool:
        """Run a command, which ``rng`` may interrupt at a sync of any machine. Return whether it succeeded."""
        ended, succeeded = asyncio.Event(), list[bool]()

        async def main() -> None:
            try:
                async with self.connect_command() if rng else self.connect(delay) as client:
                    await command(client)
                succeeded.append(True)
            except (PlasmaError, ClientError) as error:
                self.kernel.trace.note("operator", f"the command has failed: {error}")

        process = self._machine.spawn("plasma", main)
        process.on_exit.append(lambda: self._loop.call_soon_threadsafe(ended.set))
        waits: list[asyncio.Task[object]] = [asyncio.create_task(ended.wait())]
        if rng is not None:
            machines = [self._machine, *(server.machine for server in self.servers)]
            waits.append(asyncio.create_task(hang_in_sync(machines, int(100 ** rng.random() ** 0.5), 0.1)))
        await asyncio.wait(waits, timeout=_COMMAND_S, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        if process.is_alive:
            self.note("backup-command-interrupted")
            if rng is not None and rng.random() < 0.5:
                self._machine.power_off(rng)
                self._machine.power_on()
            process.kill()
        return bool(succeeded)

    async def _race(self, commands: Sequence[_Command], rng: random.Random) -> None:
        """Run two commands. Either of them is delayed at its Nth request to the store, and the other begins then."""
        (first, second), delay, begun = rng.sample(commands, 2), RequestDelay(rng), asyncio.Event()
        delay.on_begin = lambda: self._loop.call_soon_threadsafe(begun.set)
        running = asyncio.create_task(self._run(first, None, delay))
        running.add_done_callback(lambda _: begun.set())
        await begun.wait()
        if not running.done():
            self.note("rival-between-requests")
        await asyncio.gather(running, self._run(second, None))

    async def _check_backups(self) -> None:
        async def read_all(_client: Client) -> None:
            try:
                backups = await self._place.backups()
                for holder, held in self._held.items():
                    if held.name not in {each.name for each in backups}:
                        raise Violation("held-backup-kept", f"{held.name} was pruned, although the {holder} holds it")
                    if held.name not in {each.name for each in backups[: self._keep]}:
                        self.note("held-backup-kept")
                for twin in self._twins.values():
                    await self._check_lent_chunks(twin)
                read = [await self._read(self._place, self._source, backup) for backup in backups if backup.proven]
                for twin in self._twins.values():
                    for backup in (each for each in await twin.place.backups() if each.proven):
                        if await self._read(twin.place, twin, backup) and backup.layout == BORROWING_LAYOUT:
                            self.note("borrowed-chunks-read")
            except PlasmaError as error:
                raise Violation("backup-restores", f"a verified backup cannot be read: {error}") from error
            self._restorable = list(filter(None, read))

        self._machine.drive.heal()
        await self._run(read_all, None)

    async def _check_lent_chunks(self, twin: _Twin) -> None:
        """Check that no chunk is missing, also of a backup that has noticed this and so does not count as verified."""
        async with twin.place.blobs() as blobs:
            for backup in await twin.place.backups():
                for chunk in await read_list(blobs, backup.name) or ():
                    folder, _, number = chunk.partition("/")
                    if number not in await blobs.names(f"chunks/{folder}"):  # A read may hit a bad sector.
                        raise Violation("backup-restores", f"{twin.below}/{backup.name} has lost the chunk {chunk}")

    async def _read(self, place: BackupDestination, source: _TimedSource, backup: Backup) -> Restorable | None:
        areas: dict[int, bytes] = {}
        async with open_chunks(place, backup, self._key, source.below) as reader:
            lacking = _sectors(reader.accept_bad_ranges()) if backup.partial else set()
            try:
                for volume in reader.manifest.files:
                    areas |= await _gather(volume, reader.read_allocated(volume))
            except ChunkDamaged:
                if self._damaged_chunks.isdisjoint(map(own_name, reader.damaged)):
                    raise
                return None
        try:
            self.oracles[_VM].check_copy(backup.name, areas, *source.periods[backup.name], lacking)
        except Violation as violation:
            raise Violation("backup-restores", str(violation)) from None
        self.note("verified-backup-read")
        return Restorable(backup, areas)

    def _in_turn(self, work: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            async with self._turn:
                await work()
                await self._check_backups()

        self.in_background(run())

    async def _persist(self, attempt: Callable[[random.Random | None], Awaitable[object]], rng: random.Random) -> None:
        """Make up to two attempts that are interrupted, and then one that is not. The guests write in between."""
        for interruption in (*[rng] * rng.choice((0, 1, 1, 2)), None):
            await attempt(interruption)
            await self._let_guests_write(rng)

    async def _let_guests_write(self, rng: random.Random) -> None:
        vm, latest = self.vms[0], self.vms[0].oracle.latest
        for _ in range(12):  # A guest that has just been started may wait for its disk.
            rng.choice((vm.guest.scatter, functools.partial(vm.guest.hurry, 5)))()
            await asyncio.sleep(rng.uniform(0, 1))
            if vm.oracle.latest is not latest:
                break

    # Steps

    async def _take(self, client: Client, *, full: bool = False, keeps_more: bool = False) -> None:
        keep = self._keep + keeps_more
        backup = await take_backup(
            client, self._place, self._source, machine="backup", key=self._key, trial=True, keep=keep, full=full
        )
        if backup.compared_bytes:
            self.note("backup-compared")
        if backup.warning and not self.oracles[_VM].damaged:  # The comparison must not hide a faulty change log.
            raise Violation("backup-restores", f"{backup.name}: {backup.warning}")

    async def _take_backup(self, rng: random.Random) -> None:
        self._in_turn(lambda: self._persist(lambda interruption: self._run(self._take, interruption), rng))

    async def _take_full_backup(self, rng: random.Random) -> None:
        take = functools.partial(self._take, full=True)
        self._in_turn(lambda: self._persist(lambda interruption: self._run(take, interruption), rng))

    async def _prune(self, rng: random.Random) -> None:
        rules = {BY_COMMAND: Retention(last=rng.choice((1, 2)))}
        self._in_turn(lambda: self._run(lambda client: prune_source(client, self._place, rules), rng))

    async def _share_chunks(self, rng: random.Random) -> None:
        """Back up a twin, often for the first time, while a relative gives up the backups from which it borrows."""

        async def take(client: Client) -> None:
            await take_backup(client, twin.place, twin, machine="backup", key=self._key, trial=True, keep=self._keep)

        async def delete(client: Client, place: BackupDestination) -> None:
            async with place.taking(client, "vm", 0):
                await remove_backups(place, await place.backups(), client)

        async def rival(client: Client) -> None:
            await asyncio.sleep(delay_s)
            await (delete(client, other.place) if twin.relatives[0] != _VM else self._take(client))

        async def run() -> None:
            if not self._restorable:
                await self._run(self._take, None)
            if rng.random() < 0.6:
                await self._run(lambda client: delete(client, twin.place), rng.choice((None, rng)))
            if rng.random() < 0.3:  # A chain that began before an upgrade borrows later.
                twin.may_share = False
                await self._run(take, None)
                twin.may_share = True
            await self._let_guests_write(rng)
            await asyncio.gather(self._run(take, rng.choice((None, None, rng))), self._run(rival, None))
            await self._check_backups()
            await self._run(take, None)

        name, other_name = rng.sample(sorted(self._twins), 2)
        twin, other, delay_s = self._twins[name], self._twins[other_name], rng.choice((0.0, rng.uniform(0, 0.3)))
        twin.relatives = rng.sample([_VM, other_name], 2)
        self._in_turn(run)

    async def _delete(self, rng: random.Random) -> None:
        """Delete any backup, also the newest or a held one. The others must stay intact."""

        async def delete(client: Client, doomed: Backup) -> None:
            await delete_backups(client, [Selected(str(_ORIGIN), _ORIGIN, self._source.below, [doomed])])
            if doomed.name in {each.name for each in await self._place.backups()}:
                raise Violation("backup-restores", f"{doomed.name} is still listed after its deletion")
            self.note("backup-deleted")

        async def run() -> None:
            if self._restorable:
                doomed = rng.choice(self._restorable).backup
                await self._persist(lambda interruption: self._run(lambda it: delete(it, doomed), interruption), rng)

        self._in_turn(run)

    async def _copy(self, rng: random.Random) -> None:
        """Bring the copy up to date. With a retention of 0, only the newest copy of each source must stay."""

        async def check(_client: Client) -> None:
            intact = set()
            for source in (self._source, *self._twins.values()):
                place = _VAULT.below(source.below)
                try:
                    read = [await self._read(place, source, each) for each in await place.backups()]
                except PlasmaError as error:
                    raise Violation("backup-restores", f"a copied backup cannot be read: {error}") from error
                intact |= {(source.below, each.backup.name) for each in read if each}
                owed = {name for below, name in self._copied if below == source.below}
                if not rules.keep_for_s:
                    owed &= {each.name for each in (await place.backups())[:1]}
                if lost := {name for name in owed if (source.below, name) not in intact}:
                    raise Violation("backup-restores", f"the copy of {source.below} has lost {min(lost)}")
            self._copied = intact
            if intact:
                self.note("copied-backup-read")

        async def attempt(interruption: random.Random | None) -> None:
            await self._run(lambda _: copy_backups(_ORIGIN, _VAULT, rules), interruption)
            self._machine.drive.heal()
            await self._run(check, None)

        async def run() -> None:
            if not self._restorable:
                await self._run(self._take, None)
            await self._persist(attempt, rng)

        rules = rng.choice((CopyRetention(), CopyRetention(keep_for_s=0, monthly=0)))
        self._in_turn(run)

    async def _hold(self, rng: random.Random) -> None:
        """Release the previous hold, and hold a backup while another command prunes. This repeats a few times."""

        async def hold(client: Client, backup: Backup) -> None:
            await hold_backup(client, self._place, backup, "", 0)
            self._held["operator"] = backup
            self.note("backup-held")

        async def prune(client: Client) -> None:
            await prune_source(client, self._place, {BY_COMMAND: Retention(last=1)})

        async def race() -> None:
            if released := self._held.pop("operator", None):
                await self._run(lambda client: release_backup(client, released), None)
            if len(self._restorable) < 2:
                await self._run(functools.partial(self._take, keeps_more=True), None)
                await self._check_backups()
            if self._restorable:
                oldest = self._restorable[-1].backup
                rival = rng.choice((self._take, prune, prune)) if len(self._restorable) > 1 else self._take
                await self._race((lambda client: hold(client, oldest), rival), rng)
                await self._check_backups()

        async def run() -> None:
            for _ in range(rng.randint(1, 4)):
                await race()
            if self._restorable and "operator" not in self._held:  # The prune may have come first.
                await self._run(lambda client: hold(client, self._restorable[-1].backup), None)

        self._in_turn(run)

    async def _verify(self, rng: random.Random) -> None:
        async def verify(client: Client) -> None:
            async for _ in check_source(client, self._place, self._source, self._key):
                pass

        self._in_turn(lambda: self._run(verify, rng))

    def _with_backup(self, restore: Callable[[Restorable, random.Random | None], Awaitable[None]], seed: int) -> None:
        async def run(rng: random.Random) -> None:
            if not self._restorable:
                await self._run(self._take, None)
                await self._check_backups()
                await self._let_guests_write(rng)
            if self._restorable:
                chosen = rng.choice(self._restorable)
                await self._persist(lambda interruption: restore(chosen, interruption), rng)

        self._in_turn(lambda: run(random.Random(seed)))

    def _live_source(self, client: Client, chosen: Restorable) -> LiveSource | None:
        return None

    async def _overwrite(self, chosen: Restorable, interruption: random.Random | None) -> None:
        async def command(client: Client) -> None:
            async with (
                holding(client, self._place, chosen.backup, "restore", resumable=True),
                open_chunks(self._place, chosen.backup, self._key, self._source.below) as reader,
            ):
                self._held["restore"] = chosen.backup  # This stays only if the process is killed.
                try:
                    upload, live = VolumeUpload(client, reader, None), self._live_source(client, chosen)
                    await restore_in_place(upload, _VM, lambda _: None, start=False, live=live)
                except (PlasmaError, ClientError):
                    del self._held["restore"]
                    raise
                del self._held["restore"]
            self.note("restored-in-place")

        await self.vms[0].overwrite(chosen.areas, lambda: self._run(command, interruption))

    async def _restore_in_place(self, rng: random.Random) -> None:
        self._with_backup(self._overwrite, rng.getrandbits(24))

    async def _restore_as_new(self, rng: random.Random) -> None:
        async def restore(chosen: Restorable, interruption: random.Random | None) -> None:
            def command(client: Client) -> Awaitable[object]:
                job = VmRestore(client, None, lambda _: None, live=self._live_source(client, chosen))
                return job.run(self._place, chosen.backup, self._key, _VM, _RESTORED, start=True)

            if _RESTORED not in self.oracles:
                await self._run(command, interruption)
                await asyncio.sleep(2 * self.store_delay_s)
                if self.store.records(VMS + _RESTORED):
                    self.note("restored-as-new")
                    self._add_vm(ScriptedVm(self, self._client, _RESTORED, self._hosts, chosen.areas))

        self._with_backup(restore, rng.getrandbits(24))

    async def _damage_chunk(self, rng: random.Random) -> str:
        folders = folder.entries if (folder := self._machine.drive.find(f"{FOLDER}/chunks")) else {}
        chunks = {f"{name}/{it}": file for name, each in folders.items() for it, file in each.entries.items()}
        if not (names := [name for name, file in chunks.items() if file.cached.size_bytes]):
            return "there is none"
        self._damaged_chunks.add(name := rng.choice(names))
        chunks[name].damage(rng.randrange(chunks[name].cached.size_bytes), rng.choice((None, rng.randrange(8))))
        return name

    async def _hide_metadata(self, rng: random.Random) -> None:
        """Take backups while the metadata of another one is missing, as in a folder that is still being copied."""

        async def run() -> None:
            if self._restorable and (folder := self._machine.drive.find(FOLDER)):
                file = folder.entries[name := f"{rng.choice(self._restorable).backup.name}.json"]
                file.drive.set_entries((folder, name, None))
                for _ in range(rng.randint(1, 3)):
                    await self._let_guests_write(rng)
                    await self._run(self._take, None)
                file.drive.install(f"{FOLDER}/{name}", file.cached.read(0, file.cached.size_bytes))

        self._in_turn(run)

    async def _fill_destination(self, rng: random.Random) -> None:
        drive, left_bytes = self._machine.drive, rng.choice((0, 16, 64, 256)) << 10

        async def run() -> None:
            drive.foreign_bytes += drive.free_bytes() - left_bytes
            await self._run(self._take, None)

        self._in_turn(run)

    async def _slow_destination(self, rng: random.Random) -> str:
        """Take a backup that lasts long enough for faults to fall into it."""

        async def run() -> None:
            self._machine.drive.latency_s = latency_s
            await self._run(self._take, None)

        latency_s = duration_s(rng) / 100
        self._in_turn(run)
        return f"by {latency_s:g} s"

    async def _recover(self) -> None:
        async with self._turn:
            await super()._recover()

    async def finish(self) -> None:
        await super().finish()
        for server in self.servers:  # After a crash, a backup may read whole regions, which would take too long.
            server.machine.drive.straggler_share = 0.0
        async with self._turn:
            is_taken = await self._run(self._take, None) or await self._run(self._take, None)
            await self._check_backups()
        if not is_taken:
            raise Violation("backup-restores", "no backup succeeds after the faults have ended")

    step_counts = (6, 14)
    pauses_s = (0.01, 0.1, 1.0, 3.0, 8.0)
    operations: ClassVar[tuple[str, ...]] = ("take-backup", "restore-in-place", "restore-as-new")
    essential: ClassVar[tuple[str, ...]] = ("take-backup",)
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{kind: (weight / 2, action) for kind, (weight, action) in DiskCloud.steps.items()},
        "take-backup": (6, _take_backup),
        "full-backup": (1.5, _take_full_backup),
        "slow-backup": (2, _slow_destination),
        "share-chunks": (4, _share_chunks),
        "prune": (1, _prune),
        "delete-backup": (1.5, _delete),
        "copy-backups": (3, _copy),
        "hold-backup": (4, _hold),
        "verify-backups": (0.5, _verify),
        "restore-in-place": (4, _restore_in_place),
        "restore-as-new": (1, _restore_as_new),
        "damage-chunk": (1, _damage_chunk),
        "hide-metadata": (2, _hide_metadata),
        "fill-destination": (1, _fill_destination),
    }


def _sectors(ranges: Mapping[str, Sequence[tuple[int, int]]]) -> set[int]:
    """Return the sectors of the `AREAS` that lie in the given ranges of each volume."""
    return {
        address // SECTOR_BYTES
        for volume, spans in ranges.items()
        for first, size in AREAS[volume]
        for address in range(first, first + size, SECTOR_BYTES)
        if any(offset <= locate(address)[1] < offset + length for offset, length in spans)
    }


async def _gather(volume: str, pieces: AsyncIterator[tuple[list[tuple[int, int]], bytes]]) -> dict[int, bytes]:
    """Return a volume's areas, by address, from the ranges that a backup has stored."""
    areas = {address: bytearray(length) for address, length in AREAS[volume]}
    async for ranges, data in pieces:
        position = 0
        for offset, length in ranges:
            for address, area in areas.items():
                start = locate(address)[1]
                if (first := max(start, offset)) < (end := min(start + len(area), offset + length)):
                    area[first - start : end - start] = data[position + first - offset : position + end - offset]
            position += length
    return {address: bytes(area) for address, area in areas.items()}
