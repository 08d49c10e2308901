"""The steps of an acceptance test, and the observations that it adds to those of the reference VM."""

from enum import StrEnum
from typing import Final

import msgspec

SPEEDS: Final = "speeds.jsonl"
FLUSHES: Final = "flushes.jsonl"
STEPS_OPTION: Final = "steps"
"""The plan option that lists all planned steps, separated by spaces."""
CLIENT, RESTORE, CLEANUP = "client", "restore", "cleanup"
"""The checks that consist of `Observed` events."""


class Step(StrEnum):
    """The steps in their order. The backup is tested once, and the others on each machine."""

    MIGRATION = "migration"
    SPEED = "speed"
    KILL = "kill"
    FREEZE = "freeze"
    PARTITION = "partition"
    POWER_CUT = "power-cut"
    BACKUP = "backup"

    @property
    def is_trial(self) -> bool:
        return self not in (Step.SPEED, Step.BACKUP)

    @property
    def is_fault(self) -> bool:
        return self.is_trial and self is not Step.MIGRATION


class Speed(msgspec.Struct, frozen=True):
    """The measurements of a machine's drive, link or guest. Each name in ``values`` ends with its unit."""

    machine: str
    subject: str
    values: dict[str, float]

    def __str__(self) -> str:
        parts = []
        for key, value in self.values.items():
            name, _, unit = key.rpartition(" ")
            parts.append(f"{name} {value:,.{0 if value >= 10 else 2}f} {unit}")
        return f"{self.subject}: {', '.join(parts)}"


class FlushResult(msgspec.Struct, frozen=True):
    """How many of the blocks that a drive had flushed before a power cut were missing afterwards.

    ``directory`` is empty for a machine that has no data drive, such as one that only runs guests. ``stopped_by``
    is the error that ended the probe while the machine still had power.
    """

    trial: int
    machine: str
    directory: str
    flushed: int
    lost: int
    stopped_by: str = ""

    def __str__(self) -> str:
        if not self.directory:
            return f"{self.machine} has no data drive"
        return f"the drive of {self.directory} on {self.machine} lost {self.lost} of {self.flushed} flushed blocks"
