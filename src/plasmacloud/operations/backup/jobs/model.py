"""The records of a backup job, and the decisions of when it runs and what it includes. No I/O."""

import contextlib
import re
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.client.types import KeyValue
from plasmacloud.operations.backup.retention import Retention
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import VmSpec

JOBS: Final = "/plasmacloud/backup/v1/jobs/"
REPORTER: Final = "job/"
"""The prefix of `Report.machine` in a job's report; the job's name follows."""
DAY_NS: Final = 86400 * 10**9
_RETRY_NS: Final = 600 * 10**9
_Count = Annotated[int, msgspec.Meta(ge=0)]


class JobSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A daily backup at the time ``at``, in UTC, of the VMs that are in any of ``projects`` and have any of ``tags``.

    An empty list does not restrict. ``exclude_disks`` holds DISK or VM/DISK. ``destination`` is one that the backup
    role defines, or is empty for its default.
    """

    at: str
    projects: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    exclude_disks: tuple[str, ...] = ()
    destination: str = ""
    keep: Annotated[int, msgspec.Meta(ge=1)] = Retention().last
    keep_weekly: _Count = 0
    keep_monthly: _Count = 0

    @property
    def retention(self) -> Retention:
        """The rules. Further runs on one day do not shorten the history."""
        return Retention(last=self.keep, daily=self.keep, weekly=self.keep_weekly, monthly=self.keep_monthly)

    def check(self) -> None:
        """Raise `ConfigError` if a setting is invalid."""
        if not re.fullmatch(r"([01]?[0-9]|2[0-3]):[0-5][0-9]", self.at):
            raise ConfigError(f"{self.at!r} is not a time of day", hint="write it like 02:30, in UTC")
        if any(each.rpartition("/")[2] in ("", ROOT_DISK) for each in self.exclude_disks):
            raise ConfigError("a root disk cannot be excluded", hint="name another disk as DISK or VM/DISK")

    def selects(self, spec: VmSpec) -> bool:
        return (not self.projects or spec.project in self.projects) and (
            not self.tags or bool({*self.tags} & {*spec.tags})
        )

    def excluded_disks(self, spec: VmSpec) -> tuple[str, ...]:
        names = (volume.name for volume in spec.volumes if not volume.deleted)
        return tuple(name for name in names if {name, f"{spec.name}/{name}"} & {*self.exclude_disks})


class BackupJob(msgspec.Struct, frozen=True, kw_only=True):
    """A job and its state. Its last run was due at ``due_ns`` and ended at ``finished_ns`` with ``problem``, if any."""

    name: str
    id: str
    settings: JobSettings
    created_ns: int
    requested_ns: int = 0
    due_ns: int = 0
    finished_ns: int = 0
    problem: str = ""
    selected_nothing: bool = False

    @property
    def series(self) -> str:
        """The `Backup.series` of its backups. A later job of the same name does not prune them."""
        return f"job/{self.id}"

    def pending_ns(self, now_ns: int) -> int:
        """Return when the run that should happen now became due, or 0. Missed days make one run."""
        hour, minute = map(int, self.settings.at.split(":"))
        daily_ns = now_ns - (now_ns - (hour * 60 + minute) * 60 * 10**9) % DAY_NS
        due_ns = max(
            daily_ns if daily_ns > self.created_ns else 0, self.requested_ns if self.requested_ns <= now_ns else 0
        )
        is_new = not due_ns <= self.due_ns <= now_ns + _RETRY_NS  # A run in the future shows a clock that was wrong.
        return due_ns if is_new or (self.problem and now_ns - self.finished_ns >= _RETRY_NS) else 0

    def describe(self, now_ns: int) -> str:
        """Describe its state in a few words."""
        if self.problem:
            return f"failed: {self.problem}"
        if self.pending_ns(now_ns):
            return "due or running"
        return "selected no VM" if self.selected_nothing else "ok" if self.finished_ns else "not run yet"


def jobs_in(view: Mapping[str, KeyValue]) -> list[BackupJob]:
    """Return the jobs among some records of the store, by name. Those of a newer release are left to that release."""
    jobs = []
    for key in sorted(key for key in view if key.startswith(JOBS)):
        with contextlib.suppress(msgspec.MsgspecError):
            jobs.append(msgspec.json.decode(view[key].value, type=BackupJob))
    return jobs
