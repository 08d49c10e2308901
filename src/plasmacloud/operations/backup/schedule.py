"""Periodic backups, and their reports to the store, from which status and doctor read the backups' age."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.operations.backup.creation import take_backup
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.folder import Busy
from plasmacloud.operations.backup.inventory import bucket_times
from plasmacloud.operations.backup.records import REPORTS, Backup, Report, read_report
from plasmacloud.operations.backup.retention import Retention
from plasmacloud.operations.backup.sources import Source, StoreSource

_AGAIN_S: Final = 600.0
_LEAST_S: Final = 10.0
_CLOCK_S: Final = 60.0
_RETENTION: Final = "retention.json"

log = get_logger("backup")


def due_in_s(backups: Sequence[Backup], every_s: float, now_s: float) -> float:
    """Return the seconds until the next backup is due, counting the backups of all machines that share the folder.

    Backups dated in the future are ignored: they only show that a clock was set back.
    """
    taken = [backup.taken_ns / 1e9 for backup in backups]
    last_s = max((at_s for at_s in taken if at_s <= now_s + _CLOCK_S), default=None)
    return 0.0 if last_s is None else max(0.0, last_s + every_s - now_s)


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """A backup schedule.

    ``place`` opens the destination, which happens again for each source because S3 credentials may expire. ``subjects``
    returns what to back up in addition to the store. ``key`` encrypts the backups. ``keep`` holds the fields of
    `Retention` that were given. The destination remembers them for runs that give none.
    """

    place: Callable[[], BackupDestination]
    subjects: Callable[[Client], Awaitable[Sequence[Source]]]
    machine: str
    key: bytes | None
    tls: TlsFiles | None = None
    keep: Mapping[str, int] = {}
    every_s: float = 0.0
    trial: bool = True
    automatic: bool = False
    progress: Callable[[Source, int], None] = lambda _source, _read_bytes: None

    async def run(self, client: Client) -> None:
        """Take backups as they become due, until cancelled."""

        def tell(subject: Source, backup: Backup) -> None:
            log.info("backup taken", of=subject.below or "store", backup=backup.name, proven=backup.proven)

        while True:
            try:
                problems = await self.take_due(client, tell)
            except PlasmaError as error:
                problems = [error]
            for problem in problems:
                log.error("backup failed", reason=str(problem))
            await asyncio.sleep(max(_LEAST_S, min(_AGAIN_S, self.every_s / 10)))

    async def take_due(self, client: Client, tell: Callable[[Source, Backup], None]) -> list[PlasmaError]:
        """Take all due backups, continuing after failures. Return the errors, and report them to the store."""
        subjects: list[Source] = [StoreSource()]
        problems: list[PlasmaError] = []
        found: dict[str, list[Backup]] = {}
        folder = str(self.place())
        try:
            subjects += await self.subjects(client)
        except PlasmaError as error:
            problems.append(error)
        for subject in subjects:
            try:
                top = self.place()
                await top.prepare(client, self.machine)  # for each source, because a mount can vanish at any time
            except PlasmaError as error:
                problems.insert(0, error)
                break
            try:
                place = top.below(subject.below)
                known = found[subject.below] = await place.backups()
                if not self.every_s or not due_in_s(known, self.every_s, time.time()):
                    known.insert(0, await self._take(client, top, subject))
                    tell(subject, known[0])
                if (trial := known[0].trial) is not None and trial.problem:
                    raise StorageError(f"{known[0].name} failed its test restore: {trial.problem}")
            except PlasmaError as error:
                error.args = (f"{subject.below}: {error}" if subject.below else str(error),)
                problems += [] if isinstance(error, Busy) and self.every_s else [error]
        await self._report(client, folder, found, "; ".join(map(str, problems[:3])))
        return problems

    async def _take(self, client: Client, top: BackupDestination, subject: Source) -> Backup:
        return await take_backup(
            client,
            top.below(subject.below),
            subject,
            machine=self.machine,
            key=self.key,
            trial=self.trial,
            keep=await self._retention(top),
            progress=lambda read_bytes: self.progress(subject, read_bytes),
        )

    async def _retention(self, top: BackupDestination) -> Retention:
        """Return the rules in force, so that a manual run without any does not prune what the schedule keeps."""
        async with top.blobs() as blobs:
            stored = await blobs.read(_RETENTION)
            if self.keep:
                rules = Retention(**self.keep)
                if stored != msgspec.json.encode(rules) and (stored is None or self.every_s):
                    await blobs.write(_RETENTION, msgspec.json.encode(rules))
                return rules
        try:
            return Retention() if stored is None else msgspec.json.decode(stored, type=Retention)
        except msgspec.MsgspecError as error:
            raise StorageError(f"{top}/{_RETENTION} is corrupt: {error}", hint="delete it") from None

    async def _report(self, client: Client, folder: str, found: dict[str, list[Backup]], problem: str) -> None:
        """Write this machine's report to the store. A failure is only logged, so that it does not fail the backup."""
        proven = {of: max((each.taken_ns for each in known if each.proven), default=0) for of, known in found.items()}
        last_ns = max((each.taken_ns for each in found.get("", ())), default=0)
        try:
            before = await read_report(client, self.machine)
            if before is not None and before.folder == folder:  # keep what this run did not look at
                proven = {"": before.proven_ns, **({} if self.every_s and not problem else before.others), **proven}
                last_ns = last_ns or before.last_ns
            report = Report(
                machine=self.machine,
                folder=folder,
                last_ns=last_ns,
                proven_ns=proven.pop("", 0),
                others=proven,
                every_s=self.every_s,
                buckets=await bucket_times(client, self.tls),
                automatic=self.automatic and bool(self.every_s),
                problem=problem,
            )
            await client.put(REPORTS + self.machine, msgspec.json.encode(report))
        except ClientError as error:
            log.warning("cannot write the backup report to the store", reason=str(error))
