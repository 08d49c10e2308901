"""What the Linux scenarios add to the evidence: the contents of each replica after each fault."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests.linux import DiskReport
from plasmacloud.verify.files import read_lines

INSPECTIONS: Final = "inspections.jsonl"


class Inspection(msgspec.Struct, frozen=True):
    """One in-sync replica, read while its guest was paused. It must hold everything acknowledged before ``at_ns``."""

    trial: int
    vm: str
    machine: str
    at_ns: int
    report: DiskReport

    def __str__(self) -> str:
        return f"trial {self.trial}: {self.vm}'s replica on {self.machine}"


def load_inspections(directory: Path) -> list[Inspection]:
    """Read the inspections of a scenario. Raises `UnreadableEvidence`."""
    path = directory / INSPECTIONS
    return read_lines(path, Inspection) if path.exists() else []
