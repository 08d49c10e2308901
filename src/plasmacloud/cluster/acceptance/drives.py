"""Finds and measures the file systems on which this machine keeps data. All functions block, and raise `OSError`."""

import os
import shutil
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Final

from plasmacloud.cluster.acceptance.messages import DriveSpeed
from plasmacloud.cluster.space_check import role_directories
from plasmacloud.cluster.supervisor.machine_state import MachineState

_DATA_ROLES: Final = ("pool", "objects", "metrics", "store")
_CHUNK_BYTES: Final = 16 << 20
_MAX_BYTES: Final = 256 << 20
_SYNCS: Final = 200
_PHASE_S: Final = 3.0


def data_directories(state: MachineState) -> list[Path]:
    """Return one directory for each file system that the running roles keep data on."""
    by_device: dict[int, Path] = {}
    for directory in role_directories(state, _DATA_ROLES):
        by_device.setdefault(directory.stat().st_dev, directory)
    return list(by_device.values())


def measure_drive(directory: Path) -> DriveSpeed:
    """Write to a nameless file for a few seconds, using at most a tenth of the free space."""
    limit_bytes = min(_MAX_BYTES, shutil.disk_usage(directory).free // 10)
    chunk = os.urandom(min(_CHUNK_BYTES, limit_bytes))
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        began_s, written = time.monotonic(), 0
        while chunk and written + len(chunk) <= limit_bytes and time.monotonic() < began_s + _PHASE_S:
            written += file.write(chunk)
            os.fdatasync(file)
        moments_s = [time.monotonic()]
        for block in range(_SYNCS):
            os.pwrite(file.fileno(), os.urandom(4096), block * 4096)
            os.fdatasync(file)
            moments_s.append(time.monotonic())
            if moments_s[-1] > moments_s[0] + _PHASE_S:
                break
    sync_ms = [round((later - earlier) * 1e3, 3) for earlier, later in pairwise(moments_s)]
    return DriveSpeed(str(directory), written / (moments_s[0] - began_s), sync_ms)
