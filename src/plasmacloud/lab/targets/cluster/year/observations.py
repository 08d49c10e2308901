"""What ``cluster-year`` records in addition to the storm's journal."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.verify.files import encode_lines, read_optional_lines

_FILE: Final = "year.jsonl"
STORE_HISTORY, TASK_HISTORY = "store history", "task history"
BACKUP_RETENTION, VM_QUOTA, CERTIFICATE = "backup retention", "VM quota", "certificate"


class Event(msgspec.Struct, frozen=True):
    """An event that has finished, and after which the cluster was fully protected again."""

    month: int
    name: str
    seconds: float


class YearObservations(msgspec.Struct):
    """``usage`` has the value of each gauge at the end of each month. ``limits`` counts how often each took effect."""

    events: list[Event] = []
    usage: dict[str, list[float]] = {}
    limits: dict[str, int] = {}
    reboots_ms: list[float] = []
    failovers_ms: dict[str, float] = {}
    """The time until each guest of the host that lost power wrote again."""

    def reach(self, limit: str) -> None:
        self.limits[limit] = self.limits.get(limit, 0) + 1

    def save(self, directory: Path) -> None:
        (directory / _FILE).write_bytes(encode_lines([self]))


def load_year(directory: Path) -> YearObservations:
    """Read the observations. Raises `UnreadableEvidence`."""
    saved: list[YearObservations] = read_optional_lines(directory / _FILE, YearObservations)
    return saved[0] if saved else YearObservations()
