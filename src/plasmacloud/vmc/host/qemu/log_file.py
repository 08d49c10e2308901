"""Reads why a QEMU process has exited from its log file."""

import os
from pathlib import Path
from typing import Final

from plasmacloud.vmc.host.qemu.user_net import without_hub_warnings

_TAIL_BYTES: Final = 2000


def last_log_line(log_file: Path) -> str:
    """Return the last line that is not a harmless warning, or an empty string."""
    try:
        with log_file.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            return without_hub_warnings(file.read().decode(errors="replace")).strip().rpartition("\n")[2]
    except OSError:
        return ""
