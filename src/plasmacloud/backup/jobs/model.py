"""The records of backup and snapshot jobs, and the decisions of when they run and what they include. No I/O."""

import contextlib
import fnmatch
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, Final, Self, TypeVar

import msgspec

from plasmacloud.backup.jobs.calendar import Calendar
from plasmacloud.backup.retention import Retention
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import VmSpec

JOBS: Final = store_keys.BACKUP + "jobs/"
SNAPSHOT_JOBS_PREFIX: Final = store_keys.BACKUP + "snapshot-jobs/"
REPORTER: Final = "job/"
"""The prefix of `Report.machine` in a job's report; the job's name follows."""
TABLE_JOB: Final = "server.toml"
"""The job that a ``[backup]`` table declares. No other job can have this name."""
_RETRY_NS: Final = 600 * 10**9
_Count = Annotated[int, msgspec.Meta(ge=0)]


class JobRules(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The schedule, the VMs and the retention of a job. It selects the VMs in any of ``projects`` with any of ``tags``.

    ``at`` is a schedule such as ``02:30``, ``hourly``, ``mon..fri 21:00`` or ``monthly``, in ``time_zone`` or UTC.
    An empty list does not restrict. ``vms`` restricts the job to these VMs. The server records their ``vm_uuids``,
    so that a renamed VM stays selected.
    """

    at: str
    projects: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    keep: Annotated[int, msgspec.Meta(ge=1)] = Retention().last
    keep_weekly: _Count = 0
    keep_monthly: _Count = 0
    vms: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    vm_uuids: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    time_zone: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def zone(self) -> str:
        return self.time_zone if isinstance(self.time_zone, str) and self.time_zone else "UTC"

    @property
    def calendar(self) -> Calendar:
        return Calendar(self.at, self.zone)

    @property
    def has_filter(self) -> bool:
        return bool(self.vms or self.projects or self.tags)

    def normalized(self) -> Self:
        """Return the settings to store, which state their time zone."""
        return msgspec.structs.replace(self, time_zone=self.zone)

    @property
    def retention(self) -> Retention:
        """The rules. Further runs on one day do not shorten the history."""
        return Retention(last=self.keep, daily=self.keep, weekly=self.keep_weekly, monthly=self.keep_monthly)

    def check(self) -> None:
        """Raise `ConfigError` if a setting is invalid."""
        Calendar(self.at, self.zone)

    def with_current_vms(self, specs: Iterable[VmSpec], *earlier: "JobRules") -> Self:
        """Record one UUID for each name. A VM that ``earlier`` rules selected under a name gets its current name.

        A VM that is missing stays selected, so that it is covered again once it has been restored.
        """
        if not self.vms:
            return msgspec.structs.replace(self, vms=msgspec.UNSET, vm_uuids=msgspec.UNSET)
        uuids = {spec.name: spec.uuid for spec in specs}
        names = {uuid: name for name, uuid in uuids.items()}
        recorded = {name: uuid for it in earlier for name, uuid in zip(it.vms or (), it.vm_uuids or (), strict=False)}
        current = [names.get(recorded.get(name, ""), name) for name in self.vms]
        known = recorded | uuids
        vms = tuple(dict.fromkeys([*current, *(name for name in self.vms if name in uuids)]))
        return msgspec.structs.replace(self, vms=vms, vm_uuids=tuple(known.get(name, "") for name in vms))

    def selects(self, spec: VmSpec) -> bool:
        if self.vms and spec.name not in self.vms and spec.uuid not in (self.vm_uuids or ()):
            return False
        return (not self.projects or spec.project in self.projects) and (
            not self.tags or bool({*self.tags} & {*spec.tags})
        )

    def warnings(self, projects: Collection[str], specs: Collection[VmSpec]) -> Iterator[str]:
        """Name the settings that match nothing now, and so may be misspelled."""
        yield from (f"there is no project {each!r}" for each in self.projects if each not in projects)
        yield from (f"no VM has the tag {tag!r}" for tag in self.tags if all(tag not in spec.tags for spec in specs))
        selected = {spec.name for spec in specs if self.selects(spec)}
        yield from (f"the job selects no VM {name!r}" for name in self.vms or () if name not in selected)


class JobSettings(JobRules, frozen=True, kw_only=True):
    """A scheduled backup of the VMs that are in any of ``projects``, have any of ``tags``, and are among ``vms``.

    ``at`` is a schedule such as ``02:30`` or ``mon..fri 21:00``. An empty list does not restrict. ``exclude_disks``
    holds DISK or VM/DISK. ``destination`` is one of the cluster's, or is empty for its default. Every job includes the
    store. One without any restriction also includes images, buckets, metrics, the CA and the machines' configuration.
    """

    exclude_disks: tuple[str, ...] = ()
    destination: str = ""

    def check(self) -> None:
        super().check()
        if any(each.rpartition("/")[2] in ("", ROOT_DISK) for each in self.exclude_disks):
            raise ConfigError("a root disk cannot be excluded", hint="name another disk as DISK or VM/DISK")

    def excluded_disks(self, spec: VmSpec) -> tuple[str, ...]:
        names = (volume.name for volume in spec.volumes if not volume.deleted)
        return tuple(name for name in names if {name, f"{spec.name}/{name}"} & {*self.exclude_disks})

    def warnings(self, projects: Collection[str], specs: Collection[VmSpec]) -> Iterator[str]:
        yield from super().warnings(projects, specs)
        matches = [(spec.name, disk) for spec in specs if self.selects(spec) for disk in self.excluded_disks(spec)]
        known = {name for vm, disk in matches for name in (disk, f"{vm}/{disk}")}
        yield from (f"no selected VM has the disk {each!r}" for each in self.exclude_disks if each not in known)


class TableSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What a ``[backup]`` table selects and keeps, without its secrets. ``named`` is null if it selects everything."""

    place: str
    every_s: float = 0.0
    keep: dict[str, int] = {}
    named: tuple[str, ...] | None = None
    boot: tuple[str, ...] = ()
    boot_expect: str = "login:"
    boot_timeout_s: float = 300.0
    metrics_token_file: str = ""
    has_election: bool = False
    parallel: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def every_ns(self) -> int:
        return max(int(self.every_s * 1e9), 10**9)


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A job and its state. Its last run was due at ``due_ns`` and ended at ``finished_ns`` with ``problem``, if any."""

    name: str
    id: str
    settings: JobRules
    created_ns: int
    requested_ns: int = 0
    due_ns: int = 0
    finished_ns: int = 0
    problem: str = ""
    selected_nothing: bool = False
    rescheduled_ns: int = 0

    @property
    def has_calendar(self) -> bool:
        return True

    @property
    def when(self) -> str:
        return f"{self.settings.at} {self.settings.zone}" if self.has_calendar else self.settings.at

    def edited(self, settings: JobRules, now_ns: int) -> Self:
        """Return the job with new settings. The past times of a new schedule do not count as missed runs."""
        is_same = (settings.at, settings.zone) == (self.settings.at, self.settings.zone)
        return msgspec.structs.replace(
            self, settings=settings, rescheduled_ns=self.rescheduled_ns if is_same else now_ns
        )

    def scheduled_ns(self, now_ns: int) -> int:
        """Return the time of the latest scheduled run, or 0 if there has been none."""
        last_ns = self.settings.calendar.last_ns(now_ns)
        return last_ns if last_ns > max(self.created_ns, self.rescheduled_ns) else 0

    def pending_ns(self, now_ns: int) -> int:
        """Return when the run that should happen now became due, or 0. Missed runs make one run."""
        due_ns = max(each for each in (self.scheduled_ns(now_ns), self.requested_ns, self.due_ns) if each <= now_ns)
        is_new = not due_ns <= self.due_ns <= now_ns + _RETRY_NS  # A run in the future shows a clock that was wrong.
        return due_ns if is_new or (self.problem and now_ns - self.finished_ns >= _RETRY_NS) else 0

    def describe(self, now_ns: int, obstacle: str = "") -> str:
        """Describe its state in a few words. ``obstacle`` says why no machine will run it."""
        if self.problem or obstacle:
            return "; ".join(filter(None, (obstacle, self.problem and f"failed: {self.problem}")))
        if self.pending_ns(now_ns):
            return "due or running"
        return "selected no VM" if self.selected_nothing else "ok" if self.finished_ns else "not run yet"


class BackupJob(Job, frozen=True, kw_only=True):
    """A job and its state. Its last run was due at ``due_ns`` and ended at ``finished_ns`` with ``problem``, if any."""

    settings: JobSettings
    table: TableSettings | None = None
    """Set in the job of a ``[backup]`` table, which backs up each source whenever its last backup is too old."""

    @property
    def has_calendar(self) -> bool:
        return self.table is None

    @property
    def series(self) -> str:
        """The `Backup.series` of its backups. A later job of the same name does not prune them."""
        return f"job/{self.id}"

    @property
    def includes_machines(self) -> bool:
        """Whether each machine adds its own configuration to every run."""
        return not self.settings.has_filter

    def covers(self, source: str, spec: VmSpec | None = None) -> bool:
        """Return whether it selects a source such as ``vms/web1``, whose ``spec`` is given. The store is ``""``."""
        if self.table is None:
            return self.settings.selects(spec) if spec else not source or not self.settings.has_filter
        patterns = ("*",) if self.table.named is None else ("", "machines/*", *self.table.named)
        return any(fnmatch.fnmatch(source, pattern) for pattern in patterns)

    def scheduled_ns(self, now_ns: int) -> int:
        """A table's job runs ten times in each interval, or more often, and so soon takes new and damaged sources."""
        if self.table is None:
            return super().scheduled_ns(now_ns)
        return now_ns - now_ns % min(_RETRY_NS, self.table.every_ns // 10)

    def since_ns(self, due_ns: int) -> int:
        """Return the time since which a source needs a backup for the run at ``due_ns`` to skip it."""
        if self.table is None:
            return due_ns
        return max(due_ns - self.table.every_ns, self.requested_ns if self.requested_ns <= due_ns else 0)

    def turn_of(self, due_ns: int) -> int:
        """Return a number that the runs share which must not overlap. A long run must not delay the next backups."""
        return due_ns if self.table is None else max(due_ns - due_ns % self.table.every_ns, self.requested_ns)

    def period_s(self, due_ns: int) -> float:
        return self.table.every_s if self.table else self.settings.calendar.period_s(due_ns)


class ListedJob(BackupJob, frozen=True, kw_only=True):
    """A job with the ``obstacle`` that keeps all machines from running it, if there is one."""

    obstacle: str = ""


J = TypeVar("J", bound=Job)


def decode_jobs(view: Mapping[str, KeyValue], prefix: str, record: type[J]) -> list[J]:
    """Return the jobs among some records of the store, by name. Those of a newer release are left to that release."""
    jobs = []
    for key in sorted(key for key in view if key.startswith(prefix)):
        with contextlib.suppress(msgspec.MsgspecError):
            jobs.append(msgspec.json.decode(view[key].value, type=record))
    return sorted(jobs, key=lambda job: not job.has_calendar)


def jobs_in(view: Mapping[str, KeyValue]) -> list[BackupJob]:
    return decode_jobs(view, JOBS, BackupJob)


def snapshot_jobs_in(view: Mapping[str, KeyValue]) -> list[Job]:
    return decode_jobs(view, SNAPSHOT_JOBS_PREFIX, Job)
