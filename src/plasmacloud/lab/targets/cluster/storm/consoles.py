"""Follows the console logs of all guests, which are the storm's record of acknowledged writes."""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud.guests.scribe import LOG_BYTES, SHUTDOWN_LINE, Report, implied_reports, read_reports
from plasmacloud.lab.targets.cluster.storm.deployment import MACHINE_DIRECTORIES, SECOND_SITE
from plasmacloud.lab.targets.cluster.storm.model.disks import History

_UUID_DIGITS = 8
RIVAL = "rival"
"""Stands for the UUID of a VM's guests at the second site, while the first site may run it too."""


@dataclass
class Guest:
    """What the guests of one VM have printed."""

    unjudged: list[Report] = field(default_factory=list)
    boots: set[int] = field(default_factory=set)
    hosts: dict[str, float] = field(default_factory=dict)
    """The monotonic time of its latest report on each host."""
    progress_s: float = 0.0
    shutdowns: int = 0

    @property
    def host(self) -> str:
        """The host of the latest report, or an empty string."""
        return max(self.hosts, key=self.hosts.__getitem__, default="")


class Consoles:
    """Reads the logs from the machines' directories, which also works for a machine that is off or cut off."""

    def __init__(self, directory: Path, rbd_volumes: Callable[[str], Iterable[bytes]] = lambda _: ()) -> None:
        self._rbd_volumes = rbd_volumes
        self.history = History()
        self.writes = 0
        self.contested = ""
        """The UUID of the VM that has a `RIVAL`."""
        self.is_isolated = False
        """Whether the guests are shutting down without a network. Their writes then have an unknown outcome."""
        self._directory = directory
        self._guests: defaultdict[str, Guest] = defaultdict(Guest)
        self._deleted_boots: set[int] = set()
        self._stamps: dict[Path, tuple[int, int]] = {}
        self._lines: dict[Path, bytes] = {}
        self._hosts_without_logs = 0

    def guest(self, uuid: str) -> Guest:
        return self._guests[uuid[:_UUID_DIGITS]]

    def forget(self, uuid: str) -> None:
        """Ignore the guests of a deleted VM from now on, because a VM from its backup can get the same ID."""
        self.read()
        self._deleted_boots |= self._guests.pop(uuid[:_UUID_DIGITS], Guest()).boots

    def end_contest(self, *, rival_wins: bool) -> None:
        if not rival_wins:
            self.forget(RIVAL)
        else:
            rival, guest = self._guests.pop(RIVAL), self.guest(self.contested)
            guest.unjudged, guest.boots = rival.unjudged, guest.boots | rival.boots
        self.contested = ""

    def read(self) -> None:
        """Take in the new reports. Older files come first, so that boots on different hosts keep their order."""
        if self._hosts_without_logs:
            self._read_replicas()
        changed = []
        for file in (log for each in MACHINE_DIRECTORIES for log in self._directory.glob(f"{each}/host/vms/*.console")):
            with contextlib.suppress(FileNotFoundError):
                status = file.stat()
                if (stamp := (status.st_mtime_ns, status.st_size)) != self._stamps.get(file):
                    self._stamps[file] = stamp
                    changed.append((stamp, file, self._new_lines(file)))
        for _, file, content in sorted(changed):
            uuid = file.stem.rpartition("-")[2]
            is_rival = (uuid, file.parents[2].name) == (self.contested[:_UUID_DIGITS], SECOND_SITE)
            guest = self.guest(RIVAL if is_rival else uuid)
            guest.shutdowns += content.count(SHUTDOWN_LINE)
            for report in () if self.is_isolated else read_reports(content):
                if guest.boots and report.boot not in guest.boots and report.boot not in self._deleted_boots:
                    self.read_ceph(uuid)  # The previous guest's last writes come first.
                if self._take(guest, report):
                    guest.hosts[file.parents[2].name] = guest.progress_s

    def _new_lines(self, file: Path) -> bytes:
        """Return the complete lines that were appended to a log, or all of them if it was replaced or trimmed."""
        lines = b"".join(file.read_bytes().rpartition(b"\n")[:2])
        known, self._lines[file] = self._lines.get(file, b""), lines
        return lines.removeprefix(known)

    @contextlib.contextmanager
    def following_replicas(self) -> Iterator[None]:
        """Also infer acknowledged writes from the replicas' files, while a host cannot write its console logs."""
        self._hosts_without_logs += 1
        try:
            yield
            self.read()
        finally:
            self._hosts_without_logs -= 1

    def read_ceph(self, uuid: str) -> None:
        """Infer the writes of a VM's known boots from Ceph, if a log may lack them. It is too slow to poll."""
        for content in self._rbd_volumes(uuid[:_UUID_DIGITS]) if self._hosts_without_logs else ():
            for report in implied_reports(content[:LOG_BYTES]):
                if report.boot in self.guest(uuid).boots:
                    self._take(self.guest(uuid), report)

    def _read_replicas(self) -> None:
        for uuid, guest in self._guests.items():
            # A clone's disk begins with the records of another VM's guests.
            foreign = {boot for other in self._guests.values() if other is not guest for boot in other.boots}
            for path in self._directory.glob(f"h?/pool/disks/*-{uuid}*.raw"):
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    for report in implied_reports(file.read(LOG_BYTES)):
                        if report.boot not in foreign:
                            self._take(guest, report)

    def _take(self, guest: Guest, report: Report) -> bool:
        """Record a report, and return whether it is new."""
        if not self.history.add(report) or report.boot in self._deleted_boots:
            return False
        guest.unjudged.append(report)
        guest.boots.add(report.boot)
        guest.progress_s = time.monotonic()
        self.writes += report.length > report.first_length
        return True
