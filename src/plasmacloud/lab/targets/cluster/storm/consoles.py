"""Follows the console logs of all guests, which are the storm's record of acknowledged writes."""

import contextlib
import time
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud.guests.scribe import Report, read_reports
from plasmacloud.lab.targets.cluster.storm.model.disks import History

_UUID_DIGITS = 8


@dataclass
class Guest:
    """What the guests of one VM have printed."""

    unjudged: list[Report] = field(default_factory=list)
    boots: set[int] = field(default_factory=set)
    hosts: dict[str, float] = field(default_factory=dict)
    """The monotonic time of its latest progress on each host."""

    @property
    def progress_s(self) -> float:
        return max(self.hosts.values(), default=0.0)


class Consoles:
    """Reads the logs from the machines' directories, which also works for a machine that is off or cut off."""

    def __init__(self, directory: Path) -> None:
        self.history = History()
        self.writes = 0
        self._directory = directory
        self._guests: defaultdict[str, Guest] = defaultdict(Guest)
        self._deleted_boots: set[int] = set()
        self._stamps: dict[Path, tuple[int, int]] = {}

    def guest(self, uuid: str) -> Guest:
        return self._guests[uuid[:_UUID_DIGITS]]

    def forget(self, uuid: str) -> None:
        """Ignore the guests of a deleted VM from now on, because a VM from its backup can get the same ID."""
        self.read()
        self._deleted_boots |= self._guests.pop(uuid[:_UUID_DIGITS], Guest()).boots

    def read(self) -> None:
        """Take in the new reports. Older files come first, so that boots on different hosts keep their order."""
        changed = []
        for file in self._directory.glob("h?/host/vms/*.console"):
            with contextlib.suppress(FileNotFoundError):
                status = file.stat()
                if (stamp := (status.st_mtime_ns, status.st_size)) != self._stamps.get(file):
                    self._stamps[file] = stamp
                    changed.append((stamp, file, file.read_bytes()))
        for _, file, content in sorted(changed):
            guest = self.guest(file.stem.rpartition("-")[2])
            for report in filter(self.history.add, read_reports(content)):
                if report.boot in self._deleted_boots:
                    continue
                guest.unjudged.append(report)
                guest.boots.add(report.boot)
                guest.hosts[file.parents[2].name] = time.monotonic()
                self.writes += report.length > report.first_length
