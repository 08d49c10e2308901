"""The states that the volumes of a VM may have, given what its guest has reported and the operator has done."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import eq
from typing import Final, NamedTuple

from plasmacloud.guests.scribe import COLD_BYTES, Log, Report

ROOT, DATA = "root", "data"
VOLUMES: Final = (ROOT, DATA)
"""The volumes in the order of the guest's drive numbers."""
_UNREPORTED: Final = 2
"""A disk may be ahead of the console by the write in flight, and by one whose report a migration has cut in two."""


class Span(NamedTuple):
    """All states of a volume from ``oldest`` to ``newest``."""

    oldest: Log = ()
    newest: Log = ()

    def includes(self, log: Log) -> bool:
        return log[: len(self.oldest)] == self.oldest and self.newest[: len(log)] == log


Capture = dict[str, set[Span]]
"""The states that each volume may have had at some moment, such as that of a snapshot."""
Sizes = dict[str, set[int]]
"""The sizes that each volume may have had at some moment."""


def wrong_sizes(allowed: Sizes, actual: Mapping[str, int]) -> str:
    """Describe the volumes that are missing or have none of their allowed sizes, or return an empty string."""
    return "; ".join(
        f"the {name} volume has {actual.get(name, 0)} bytes, not {' or '.join(map(str, sorted(sizes)))}"
        for name, sizes in allowed.items()
        if actual.get(name, 0) not in sizes
    )


def missing_writes(log: Log, spans: set[Span]) -> int:
    """Return how many acknowledged records a log lacks, compared with the closest allowed state."""
    return min((len(span.oldest) - sum(map(eq, span.oldest, log)) for span in spans), default=0)


def mismatch(log: Log, spans: set[Span]) -> str:
    """Describe how a log differs from the allowed states, or return an empty string if it is one of them."""
    if any(span.includes(log) for span in spans):
        return ""
    if missing := missing_writes(log, spans):
        return f"has {len(log)} records and lacks {missing} acknowledged writes"
    expected = " or ".join(sorted({f"{len(span.oldest)} to {len(span.newest)}" for span in spans}))
    return f"has {len(log)} records of another time or disk, where {expected} are expected"


def between(before: Capture, after: Capture) -> Capture:
    """Return the states that the volumes may have had at any time between two moments."""
    return {
        name: spans | after[name] | {Span(first.oldest, last.newest) for first in spans for last in after[name]}
        for name, spans in before.items()
    }


class History:
    """The latest report of every boot about each of its drives."""

    def __init__(self) -> None:
        self._reports: dict[tuple[int, int], Report] = {}

    def add(self, report: Report) -> bool:
        """Take note of a report, and return whether it shows progress."""
        known = self._reports.get((report.boot, report.drive))
        if is_new := known is None or report.length > known.length:
            self._reports[report.boot, report.drive] = report
        return is_new

    def log(self, drive: int, writer: int, length: int) -> Log:
        """Return the log of this length whose last record is from ``writer``."""
        report = self._reports.get((writer, drive))
        if report is None or length <= report.first_length:
            return (writer,) * length
        return self.log_at_boot(report) + (writer,) * (length - report.first_length)

    def log_at_boot(self, report: Report) -> Log:
        return self.log(report.drive, report.previous_writer, report.first_length)


def is_one_moment(logs: Mapping[str, Log]) -> bool:
    """Return whether the volumes can have had these logs at the same time. A guest writes to them in turn."""
    root, data = logs.get(ROOT), logs.get(DATA)
    return not root or not data or root[-1] != data[-1] or root.count(root[-1]) - data.count(root[-1]) in (0, 1)


@dataclass
class Volume:
    """The allowed states of one volume."""

    current: set[Span] = field(default_factory=lambda: {Span()})
    rollbacks: set[Span] = field(default_factory=set)
    """The targets of the rollbacks that were requested since the last audit, whatever their outcome."""
    promised: set[Span] = field(default_factory=set)
    """The target of an acknowledged rollback from which no guest has booted yet."""
    sizes: set[int] = field(default_factory=set, kw_only=True)
    """The sizes that it may have. A request to create or grow it takes effect later, and 0 stands for no volume."""
    lost: int = 0
    """The acknowledged writes that were missing at a boot."""
    boots: list[int] = field(default_factory=list)
    inherited: dict[int, int] = field(default_factory=dict)
    """The length of the log that each boot's successor found, unless there was a rollback between them."""

    @property
    def allowed(self) -> set[Span]:
        return self.current | self.rollbacks

    def follow(self, report: Report, history: History) -> Iterator[tuple[str, str]]:
        """Advance to a report, and yield the rule and the description of each violation."""
        at_boot = history.log_at_boot(report)
        if report.boot not in self.boots:
            if problem := mismatch(at_boot, self.allowed):
                self.lost += missing_writes(at_boot, self.allowed)
                is_blank = self.allowed == {Span()}
                yield "leftovers/inherited-data" if is_blank else "data/wrong-at-boot", f"{problem} at a boot"
            elif self.boots and not self.rollbacks:
                self.inherited[self.boots[-1]] = len(at_boot)
            if not mismatch(at_boot, self.promised):
                self.promised = set()
            self.boots.append(report.boot)
        if report.length > report.first_length and report.last_writer != report.boot:
            yield "data/stale-read", f"did not return record {report.length} after acknowledging it"
        if report.boot == self.boots[-1]:
            log = at_boot + (report.boot,) * (report.length - report.first_length)
            self.current = {Span(log, log + (report.boot,) * _UNREPORTED)}
        elif report.length > self.inherited.get(report.boot, report.length):
            yield "data/two-writers", f"acknowledged record {report.length} to a guest that had been replaced"


@dataclass
class Disk:
    """The volumes and snapshots of one VM."""

    uuid: str
    volumes: dict[str, Volume]
    snapshots: dict[str, Capture] = field(default_factory=dict)
    snapshot_sizes: dict[str, Sizes] = field(default_factory=dict, kw_only=True)
    cold_bytes: int = field(default=COLD_BYTES, kw_only=True)
    """The amount of data that the guest never changes, and that only a full copy sends."""
    _first_logs: dict[int, dict[str, Log]] = field(default_factory=dict)
    _former_writers: set[tuple[str, int]] = field(default_factory=set, init=False)

    def delete_volume(self, name: str) -> None:
        """Delete a volume of a stopped VM. A stalled console log may still report writes to it, which are ignored."""
        self._former_writers |= {(name, boot) for volume in self.volumes.values() for boot in volume.boots}
        del self.volumes[name]

    def capture(self) -> Capture:
        """Return the states that the volumes may have now."""
        return {name: volume.allowed for name, volume in self.volumes.items()}

    def sizes(self) -> Sizes:
        """Return the sizes that the volumes may have now."""
        return {name: set(volume.sizes) for name, volume in self.volumes.items()}

    def allow_sizes(self, sizes: Sizes) -> None:
        """Let the volumes have the sizes of the copy that they come from, until they have grown again."""
        for name in sizes.keys() & self.volumes.keys():
            self.volumes[name].sizes |= sizes[name]

    def follow(self, reports: Iterable[Report], history: History) -> Iterator[tuple[str, str]]:
        """Advance to the guest's new reports, and yield the rule and the description of each violation."""
        for report in reports:
            name = VOLUMES[report.drive]
            if name not in self.volumes or (name, report.boot) in self._former_writers:
                continue
            for rule, problem in self.volumes[name].follow(report, history):
                yield rule, f"the {name} volume {problem}"
            logs = self._first_logs.setdefault(report.boot, {})
            if name not in logs:
                logs[name] = history.log_at_boot(report)
                if not is_one_moment(logs):
                    yield "data/mixed-moments", "the guest booted from volumes of different moments"

    def roll_back(self, target: Capture, *, acknowledged: bool) -> None:
        """Allow the volumes to return to a capture, or require it."""
        for name in target.keys() & self.volumes.keys():
            self.volumes[name].rollbacks |= target[name]
            self.volumes[name].promised = set(target[name]) if acknowledged else set()
