"""Periodic backups, and their reports to the store, from which status and doctor read the backups' age."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError
from plasmacloud.operations.backup.creation import take_backup
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.folder import Busy
from plasmacloud.operations.backup.records import REPORTS, Backup, Report
from plasmacloud.operations.backup.sources import BackupSource, StoreSource

_AGAIN_S: Final = 600.0
_LEAST_S: Final = 10.0
_CLOCK_S: Final = 60.0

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

    ``subjects`` returns what to back up in addition to the store. ``key`` encrypts the backups. ``keep`` is the number
    of backups to retain per source.
    """

    place: BackupDestination
    subjects: Callable[[Client], Awaitable[Sequence[BackupSource]]]
    machine: str
    key: bytes | None
    keep: int
    every_s: float = 0.0
    trial: bool = True

    async def run(self, client: Client) -> None:
        """Take backups as they become due, until cancelled."""

        def tell(subject: BackupSource, backup: Backup) -> None:
            log.info("backup taken", of=subject.below or "store", backup=backup.name, proven=backup.proven)

        while True:
            for problem in await self.take_due(client, tell):
                log.error("backup failed", reason=str(problem))
            await asyncio.sleep(max(_LEAST_S, min(_AGAIN_S, self.every_s / 10)))

    async def take_due(self, client: Client, tell: Callable[[BackupSource, Backup], None]) -> list[PlasmaError]:
        """Take all due backups, continuing after failures. Return the errors, and report them to the store."""
        subjects, problems, found = (
            list[BackupSource]([StoreSource()]),
            list[PlasmaError](),
            dict[str, list[Backup]](),
        )
        try:
            subjects += await self.subjects(client)
        except PlasmaError as error:
            problems.append(error)
        for subject in subjects:
            place = self.place.below(subject.below)
            try:
                known = found[subject.below] = await place.backups()
                if not self.every_s or not due_in_s(known, self.every_s, time.time()):
                    known.insert(
                        0,
                        await take_backup(
                            client, place, subject, machine=self.machine, key=self.key, trial=self.trial, keep=self.keep
                        ),
                    )
                    tell(subject, known[0])
                if (trial := known[0].trial) is not None and trial.problem:
                    raise StorageError(f"{known[0].name} failed its test restore: {trial.problem}")
            except PlasmaError as error:
                error.args = (f"{subject.below}: {error}" if subject.below else str(error),)
                problems += [] if isinstance(error, Busy) and self.every_s else [error]
        await self._report(client, found, "; ".join(map(str, problems[:3])))
        return problems

    async def _report(self, client: Client, found: dict[str, list[Backup]], problem: str) -> None:
        """Write this machine's report to the store. A failure is only logged, so that it does not fail the backup."""
        proven = {of: max((each.taken_ns for each in known if each.proven), default=0) for of, known in found.items()}
        report = Report(
            machine=self.machine,
            folder=str(self.place),
            last_ns=max((each.taken_ns for each in found.get("", ())), default=0),
            proven_ns=proven.pop("", 0),
            others=proven,
            every_s=self.every_s,
            problem=problem,
        )
        try:
            await client.put(REPORTS + self.machine, msgspec.json.encode(report))
        except ClientError as error:
            log.warning("cannot write the backup report to the store", reason=str(error))
