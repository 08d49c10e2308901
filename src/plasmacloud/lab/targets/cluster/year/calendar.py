"""Which events happen in which month."""

import math
from collections.abc import Collection
from typing import Final

MONTHS: Final = 12
PATCH_DAY, TURNOVER, SNAPSHOTS, TRIM, BACKUPS = MONTHLY = "patch-day", "turnover", "snapshots", "trim", "backups"
"""The patch day precedes the others, so that the processes have done a month's work when they are measured."""
YEARLY: Final = {"replace-machine": 2, "replace-drive": 4, "restore-vm": 7, "ups-shutdown": 10}
"""The month of each event. Replacements come early, because they would erase what has accumulated on a machine."""
POWER_CUT: Final = "power-cut"
REFERENCE_VM: Final = "reference-vm"
PARTS: Final = (*MONTHLY, *YEARLY, POWER_CUT, REFERENCE_VM)
"""What ``--only`` can select."""


def events_of(month: int, months: int, parts: Collection[str]) -> list[str]:
    """Return a month's events, without the final power cut. A run of any length has each yearly event once."""
    yearly = (event for event, due in YEARLY.items() if math.ceil(due * months / MONTHS) == month)
    return [event for event in (*yearly, *MONTHLY) if event in parts]
