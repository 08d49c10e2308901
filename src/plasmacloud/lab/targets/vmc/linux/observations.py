"""The observations of the Linux scenarios: each boot of a guest, and each replica's contents after a fault."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.guests.linux import Boot, DiskReport
from plasmacloud.guests.linux.data_volume import VolumeReport
from plasmacloud.verify.files import read_optional_lines

BOOTS: Final = "boots.jsonl"
INSPECTIONS: Final = "inspections.jsonl"


class BootSeen(msgspec.Struct, frozen=True):
    """One boot of a guest. ``ordinal`` is the lab's own count, which the history uses.

    The guest keeps its count in its database, so a disk that has lost data may make it repeat a number.
    """

    trial: int
    vm: str
    ordinal: int
    reported: Boot


class Inspection(msgspec.Struct, frozen=True):
    """One in-sync replica, read while its guest was paused. It must hold everything acknowledged before ``at_ns``."""

    trial: int
    vm: str
    machine: str
    at_ns: int
    report: DiskReport
    volume: VolumeReport | None = None
    """The data volume, which only the reference VM has."""

    def __str__(self) -> str:
        return f"trial {self.trial}: {self.vm}'s replica on {self.machine}"


class Observations(msgspec.Struct, frozen=True):
    """The boots and inspections of one scenario, oldest first."""

    boots: list[BootSeen]
    inspections: list[Inspection]


def load_observations(directory: Path) -> Observations:
    """Read the observations of a scenario. Raises `UnreadableEvidence`."""
    return Observations(
        read_optional_lines(directory / BOOTS, BootSeen), read_optional_lines(directory / INSPECTIONS, Inspection)
    )
