"""One run of a job or command over its sources, which updates the catalogue and reports its problems to the store."""

import asyncio
import collections
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.backup.catalog.index import entries_at, note_listing
from plasmacloud.backup.catalog.registry import read_destinations
from plasmacloud.backup.chunks.chunk_set import ChunkSet
from plasmacloud.backup.chunks.reader import ChunkUnreadable
from plasmacloud.backup.cleartext import Cleartext, without_secrets
from plasmacloud.backup.creation import take_recorded_backup
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.encryption import OtherKey
from plasmacloud.backup.folder import Busy
from plasmacloud.backup.gaps import SEALING_KEY_GAP
from plasmacloud.backup.integrity import due_for_scrub, scrub_backup
from plasmacloud.backup.inventory import (
    Incarnation,
    bucket_times,
    drop_inherited_exclusions,
    read_incarnations,
)
from plasmacloud.backup.jobs.model import REPORTER
from plasmacloud.backup.jobs.sharing import DEFAULT_PARALLEL, Invitation, SharedRun
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.pruning import RETENTION, prune_source, read_retention
from plasmacloud.backup.reading import update_metadata
from plasmacloud.backup.records import (
    BY_COMMAND,
    BY_SCHEDULE,
    REPORTS,
    UNCONFIRMED_SEALING_KEY,
    Backup,
    Report,
    read_report,
)
from plasmacloud.backup.reports import keeping_recent_sources, with_listings
from plasmacloud.backup.retention import Retention, find_prunable, space_to_reserve
from plasmacloud.backup.sources import Source, StoreSource
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import finish_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.vmc.service.vms import read_inventory

_VMS_AT_ONCE: Final = 2
_BUSY_PAUSE_S: Final = 2.0
_UNLISTED_S: Final = 2.0
"""A run is listed as a task only after this time, because most runs find that nothing is due."""

Announce = Callable[[BackupDestination, Source, Backup], None]
"""Receives each new backup with its location and source."""

log = get_logger("backup")


def log_backup(_place: BackupDestination, subject: Source, backup: Backup) -> None:
    log.info("backup taken", of=subject.below or "store", backup=backup.name, proven=backup.proven)
    if backup.warning:  # The status shows it only until the next backup.
        log.warning("backup has a warning", of=subject.below or "store", backup=backup.name, warning=backup.warning)


class JobRun(NamedTuple):
    """One run of a backup job. It skips the sources that have a good backup of its series since ``since_ns``.

    A local run is reported under the name of its machine, instead of that of the job.
    """

    name: str
    series: str
    since_ns: int
    is_local: bool = False

    def needs_backup(self, newest_first: Sequence[Backup], now_ns: int) -> bool:
        """Ignore backups from the future, which show a wrong clock. Another one would not help a VM to boot."""
        taken = [each for each in newest_first if each.series and self.since_ns <= each.taken_ns <= now_ns]
        if not taken or (trial := taken[0].trial) is None:
            return True
        return bool(taken[0].damaged_chunks or (trial.problem and not taken[0].read_all_ns))


class _Run:
    """The results of one pass over the sources. ``errors`` is as for `with_listings`."""

    def __init__(self, task: TaskRecorder, *, ignores_busy: bool) -> None:
        self.task = task
        self.listings: dict[str, list[Backup]] = {}
        self.began_ns = time.time_ns()
        self.shared: SharedRun | None = None
        self.sources = self.finished = 0
        self.read_bytes: dict[str, int] = {}
        self.cluster = self.store_id = ""
        self.place, self.is_destination, self.owns_top = "", False, False
        self.trusts_catalog = False
        self.unpruned: list[str] = []
        self.incarnations: dict[str, Incarnation] = {}
        self.taken: set[str] = set()
        self.errors: dict[str, str] = {}
        self.problems: list[PlasmaError] = []
        self.aborted_ns = 0
        self._ignores_busy = ignores_busy

    def identity_of(self, source: str) -> str:
        """Return the `Backup.identity` that a source has now."""
        return self.incarnations.get(source, Incarnation("", 0)).identity if source else self.store_id

    def show_progress(self) -> None:
        number, read = min(self.finished + 1, self.sources), format_size(sum(self.read_bytes.values()))
        self.task.progress(f"source {number} of {self.sources}: {read} read")

    @contextlib.contextmanager
    def isolating(self, source: str) -> Iterator[None]:
        """Record any failure of the block, so that it does not cost the other sources their backups."""
        try:
            yield
        except Exception as cause:  # noqa: BLE001 - it is reported, and the other sources continue
            error = cause if isinstance(cause, PlasmaError) else StorageError(f"unexpected error: {cause!r}")
            if not isinstance(error, Busy):
                self.errors[source] = str(error)
            elif self._ignores_busy:
                return
            error.args = (f"{source}: {error}" if source else str(error),)
            self.problems.append(error)


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """A backup schedule.

    ``place`` opens the destination, which happens again for each source because S3 credentials may expire. ``subjects``
    returns what to back up in addition to the store. ``key`` encrypts the backups. ``keep`` holds the fields of
    `Retention` that were given. The destination remembers them for runs that give none. ``automatic`` means that no
    sources were selected.
    """

    place: Callable[[], BackupDestination]
    subjects: Callable[[Client], Awaitable[Sequence[Source]]]
    machine: str
    key: bytes | None
    cleartext: Cleartext = Cleartext.LOCAL
    tls: TlsFiles | None = None
    keep: Mapping[str, int] = {}
    every_s: float = 0.0
    trial: bool = True
    full: bool = False
    automatic: bool = False
    job: JobRun | None = None
    shared: Invitation | None = None
    """Set if machines back up the VMs together, at most ``parallel`` at once. It may be another machine's run."""
    parallel: int = DEFAULT_PARALLEL
    notice: Callable[[str], object] = lambda _text: None
    progress: Callable[[Source, int], None] = lambda _source, _read_bytes: None

    @property
    def series(self) -> str:
        """The `Backup.series` of its backups."""
        return self.job.series if self.job else BY_SCHEDULE if self.every_s else BY_COMMAND

    @property
    def _is_invited(self) -> bool:
        return self.shared is not None and self.shared.machine != self.machine

    @property
    def _waits_for_busy(self) -> bool:
        """A table's job does not wait, because its next run follows within minutes."""
        return self.job is not None and self.series != BY_SCHEDULE and not self._is_invited

    async def take_due(self, client: Client, tell: Announce) -> list[PlasmaError]:
        """Take all due backups, continuing after failures. Return the errors, and report them to the store."""
        name = self.job.name if self.job and not (self._is_invited or self.job.is_local) else self.machine
        async with recording(client, "backup", name, "backup", delay_s=_UNLISTED_S) as task:
            run = _Run(task, ignores_busy=self.series == BY_SCHEDULE or self._is_invited)
            await self._take_all(client, run, tell)
            for problem in run.problems:
                task.fail(str(problem))
            task.result, task.discarded = f"backups taken: {len(run.taken)}", not (run.taken or run.problems)
        return run.problems

    async def _take_all(self, client: Client, run: _Run, tell: Announce) -> None:
        folder = run.place = str(self.place())
        try:
            subjects = await self._select(client, run)
            run.sources, run.unpruned = len(subjects), [] if self._is_invited else [each.below for each in subjects]
            if self.shared is None:
                await self._work_through(client, subjects, run, tell)
            else:
                run.began_ns = self.shared.began_ns or run.began_ns
                invitation = msgspec.structs.replace(self.shared, place=folder, began_ns=run.began_ns)
                async with SharedRun(client, invitation, self.machine, self.parallel) as run.shared:
                    await self._share(client, subjects, run, tell)
        except PlasmaError as error:
            run.problems.insert(0, error)
            run.aborted_ns = self.job.since_ns if self.job else 0
        await self._report(client, folder, run)
        with contextlib.suppress(PlasmaError):
            if self.key is None and run.taken and (await client.get(UNCONFIRMED_SEALING_KEY)).kvs:
                self.notice(f"{SEALING_KEY_GAP}; run: {SEALING_KEY_GAP.command}")
        for source in sorted(run.taken) if self.trial else ():
            if due_for_scrub(run.listings[source], time.time_ns()):
                with run.isolating(source):
                    await self._scrub(client, source, run)
                await self._report(client, folder, run)

    async def _share(self, client: Client, subjects: list[Source], run: _Run, tell: Announce) -> None:
        """Back up the store, and then the VMs beside the other sources. An invited machine takes only its VMs."""
        assert run.shared is not None
        others = [] if self._is_invited else [each for each in subjects if each.kind != "vm"]
        await self._work_through(client, others[:1], run, tell)
        if self._is_invited:  # The store's backups decide how much space to leave.
            await self._list(client, await self._open(client, run), "", run)
        if vms := [each for each in subjects if each.kind == "vm"]:
            vms = run.shared.order(vms, await read_inventory(client))
        run.sources = len(others) + len(vms)
        await finish_all(
            self._work_through(client, others[1:], run, tell), self._work_through(client, vms, run, tell, _VMS_AT_ONCE)
        )

    async def _work_through(
        self, client: Client, subjects: list[Source], run: _Run, tell: Announce, at_once: int = 1
    ) -> None:
        """Visit sources. A job comes back to a busy one until its next run is due, because that backup may fail."""
        queue = collections.deque((each, 0.0) for each in subjects)
        deadline_s = time.monotonic() + (self.every_s if self._waits_for_busy else 0.0)

        async def work() -> None:
            while queue:
                subject, ready_s = queue.popleft()
                run.show_progress()
                await asyncio.sleep(ready_s - time.monotonic())
                if await self._is_current_in_catalog(client, subject.below, run):
                    run.finished += 1
                    continue
                home = await self._open(client, run)  # for each source, because a mount can vanish at any time
                with run.isolating(subject.below):
                    try:
                        await self._visit(client, home, subject, run, tell)
                    except Busy:
                        if time.monotonic() >= deadline_s:
                            raise
                        queue.append((subject, time.monotonic() + _BUSY_PAUSE_S))
                        continue
                run.finished += 1

        await finish_all(*(work() for _ in range(at_once)))

    async def _select(self, client: Client, run: _Run) -> list[Source]:
        run.trusts_catalog = self.job is not None and self.place().is_metered
        home = None if run.trusts_catalog and self.key else await self._open(client, run)
        subjects = list[Source]([StoreSource()])
        with run.isolating(""):
            run.is_destination = any(each.place == run.place for each in await read_destinations(client))
            run.incarnations = await read_incarnations(client, self.tls)
            run.store_id = f"{(await client.get(REPORTS)).header.cluster_id:x}"
            await drop_inherited_exclusions(client, run.incarnations)
            subjects += await self.subjects(client)
        return subjects if self.key or home is None else await without_secrets(home, self.cleartext, subjects)

    async def _is_current_in_catalog(self, client: Client, source: str, run: _Run) -> bool:
        """Return whether a job can skip a source without any request to S3, where each listing costs money."""
        if self.job is None or not run.trusts_catalog:
            return False
        current, identity = run.incarnations.get(source), run.identity_of(source)
        for newest in (each.newest for each in await entries_at(client, run.place, source)):
            is_own = newest.identity == identity and (current is None or current.owns(newest))
            is_good = newest.series == self.series and newest.proven and not newest.failure
            if is_own and is_good and not self.job.needs_backup([newest], time.time_ns()):
                run.listings[source], run.errors[source] = [newest], ""
                return True
        return False

    async def _open(self, client: Client, run: _Run) -> BackupDestination:
        top = self.place()
        if top.is_metered and run.cluster:  # A bucket is no mount that could vanish, and its requests cost money.
            return top if run.owns_top else top.below(f"clusters/{run.cluster}")
        home, run.cluster = await claim_home(client, top, self.machine)
        run.owns_top = home is top
        return home

    async def _list(self, client: Client, top: BackupDestination, source: str, run: _Run) -> list[Backup]:
        current = run.incarnations.get(source)
        backups = [each for each in await top.below(source).backups() if each.cluster in ("", run.cluster)]
        await note_listing(client, run.place, source, backups, is_destination=run.is_destination)
        run.listings[source] = [each for each in backups if current is None or current.owns(each)]
        return run.listings[source]

    async def _visit(self, client: Client, top: BackupDestination, subject: Source, run: _Run, tell: Announce) -> None:
        async def current_backup() -> Backup | None:
            own = [
                each for each in await self._list(client, top, subject.below, run) if each.series in ("", self.series)
            ]
            return None if self.job is None or self.job.needs_backup(own, time.time_ns()) else own[0]

        async with contextlib.AsyncExitStack() as stack:
            if (current := await current_backup()) is None and run.shared is not None and subject.kind == "vm":
                await stack.enter_async_context(run.shared.turn(subject.below))
                top = await self._open(client, run)
                current = await current_backup()
            try:
                newest = current or await self._take(client, top, subject, run)
            except StorageError:  # The destination may be full of the expired backups of other sources.
                if not await self._prune_all(client, top, run):
                    raise
                newest = await self._take(client, top, subject, run)
        if current is None:
            tell(top.below(subject.below), subject, newest)
            run.taken.add(subject.below)
            run.task.log(f"{subject.below or 'store'}: took {newest.name}")
            await self._list(client, top, subject.below, run)
        if newest.failure:
            raise StorageError(newest.failure)
        run.errors[subject.below] = ""

    async def _scrub(self, client: Client, source: str, run: _Run) -> None:
        top, intact = await self._open(client, run), ChunkSet()
        readable = [it for it in await self._list(client, top, source, run) if it.sealed == (self.key is not None)]
        read_errors = []
        for backup in due_for_scrub(readable, time.time_ns()):
            try:
                await scrub_backup(top.below(source), source, backup, self.key, intact)
            except ChunkUnreadable as error:  # One bad sector must not keep the other backups from being read.
                read_errors.append(f"{backup.name} could not be read back: {error}")
            except OtherKey:  # The key has been changed since. The checksum was right.
                await update_metadata(top.below(source), msgspec.structs.replace(backup, other_key_ns=time.time_ns()))
        await self._list(client, top, source, run)
        if read_errors:
            raise StorageError(read_errors[0])

    async def _take(self, client: Client, top: BackupDestination, subject: Source, run: _Run) -> Backup:
        def progress(read_bytes: int) -> None:
            run.read_bytes[subject.below] = read_bytes
            run.show_progress()
            self.progress(subject, read_bytes)

        rules = await self._rules(top, run.listings[subject.below])
        return await take_recorded_backup(
            client,
            top.below(subject.below),
            subject,
            machine=self.machine,
            key=self.key,
            trial=self.trial,
            keep=rules,
            cluster=run.cluster,
            run_ns=run.began_ns,
            reserve_bytes=space_to_reserve(run.listings.get("", ()), rules) if subject.below else 0,
            series=self.series,
            progress=progress,
            full=self.full,
            tls=self.tls,
            identity=run.identity_of(subject.below),
            notice=lambda text: self.notice(f"{subject.below}: {text}"),
        )

    async def _prune_all(self, client: Client, top: BackupDestination, run: _Run) -> int:
        """Prune the run's sources, at most once. Return the number of deleted backups."""
        deleted = 0
        while run.unpruned:
            with contextlib.suppress(PlasmaError):  # The source's own backup reports the problem.
                backups = await self._list(client, top, source := run.unpruned.pop(), run)
                if find_prunable(backups, self.series, rules := await self._rules(top, backups), time.time_ns()):
                    deleted += await prune_source(
                        client, top.below(source), {self.series: rules}, run.identity_of(source)
                    )
        return deleted

    async def _rules(self, top: BackupDestination, backups: Sequence[Backup]) -> Retention:
        is_table = self.job is None or self.series == BY_SCHEDULE
        rules = await self._retention(top) if is_table else Retention(**self.keep)
        if self.series == BY_COMMAND and not all(each.series for each in backups):
            rules = rules.at_least(await read_retention(top))  # An earlier release's backups may be scheduled ones.
        return rules

    async def _retention(self, top: BackupDestination) -> Retention:
        """Return the rules in force, so that a manual run without any does not prune what the schedule keeps."""
        if not self.keep:
            return await read_retention(top)
        rules = Retention(**self.keep)
        async with top.blobs() as blobs:
            stored = await blobs.read(RETENTION)
            if stored != msgspec.json.encode(rules) and (stored is None or self.every_s):
                with contextlib.suppress(StorageError):  # The destination may be full. The next run retries.
                    await blobs.write(RETENTION, msgspec.json.encode(rules))
        return rules

    async def _report(self, client: Client, folder: str, run: _Run) -> None:
        """Write this machine's report to the store. A failure is only logged, so that it does not fail the backup."""
        if self._is_invited:  # The machine that began the run reports it.
            return
        reporter = REPORTER + self.job.name if self.job and not self.job.is_local else self.machine
        try:
            before = await read_report(client, reporter)
            if before is None or before.folder != folder:
                before = Report(machine=reporter, folder=folder)
            if self.every_s and not run.problems:  # This run has looked at all sources, except those of later runs.
                before = keeping_recent_sources(before, run.began_ns, time.time_ns())
            report = msgspec.structs.replace(
                with_listings(before, run.listings, run.errors),
                every_s=self.every_s,
                buckets=await bucket_times(client, self.tls),
                automatic=self.automatic and bool(self.every_s),
                problem="; ".join(map(str, run.problems[:3])),
                aborted_ns=run.aborted_ns,
            )
            await client.put(REPORTS + reporter, msgspec.json.encode(report))
        except (PlasmaError, OSError) as error:
            log.warning("cannot update the backup reports in the store", reason=str(error))
