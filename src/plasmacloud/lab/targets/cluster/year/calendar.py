"""Which events happen in which month."""

import math
from collections.abc import Collection
from typing import Final

MONTHS: Final = 12
PATCH_DAY, TURNOVER, SNAPSHOTS, TRIM, BACKUPS = MONTHLY = "patch-day", "turnover", "snapshots", "trim", "backups"
_STAGES: Final = ((PATCH_DAY,), (SNAPSHOTS, TRIM), (TURNOVER, BACKUPS))
"""The patch day precedes the others, so that the processes have done a month's work when they are measured."""
YEARLY: Final = {
    "replace-machine": 2,
    "replace-drive": 4,
    "cable-replug": 5,
    "switch-reboot": 6,
    "restore-vm": 7,
    "ups-without-switch": 8,
    "ups-shutdown": 10,
}
"""The month of each event. Replacements come early, because they would erase what has accumulated on a machine."""
POWER_CUT: Final = "power-cut"
REFERENCE_VM: Final = "reference-vm"
PARTS: Final = (*MONTHLY, *YEARLY, POWER_CUT, REFERENCE_VM)
"""What ``--only`` can select."""
REPLACE_WITNESS: Final = "replace-witness"
"""A further part of the year of two servers with a witness."""
_DUE: Final = YEARLY | {REPLACE_WITNESS: 3}


def stages_of(month: int, months: int, parts: Collection[str]) -> list[list[str]]:
    """Return a month's events in groups that happen at the same time. A run of any length has each yearly one once."""
    yearly = ((event,) for event, due in _DUE.items() if math.ceil(due * months / MONTHS) == month)
    return [events for stage in (*yearly, *_STAGES) if (events := [event for event in stage if event in parts])]


def is_busy(month: int, events: Collection[str]) -> bool:
    """Return whether the Linux guest writes at its full rate. Under emulation, that occupies a core."""
    return month % 3 == 1 or not set(events) <= set(MONTHLY)


def events_of(month: int, months: int, parts: Collection[str]) -> list[str]:
    """Return a month's events, without the final power cut."""
    return [event for stage in stages_of(month, months, parts) for event in stage]
