"""Times a synced write on each drive of the roles that guests wait for."""

import asyncio
import contextlib
import os
import tempfile
from pathlib import Path
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.files.file_worker import FileWorker
from plasmacloud.base.files.free_space import mount_point
from plasmacloud.cluster.space_check import role_directories
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.control.conditions import Condition

SLOW_S: Final = 1.0
EVERY_S: Final = 10.0
_SLOW_PROBES: Final = 3
"""A drive is slow after this many slow probes in a row, so a single stall is not reported."""


class DriveSpeedCheck:
    """Keeps ``conditions`` up to date. Each directory has a thread, so a hung drive delays no other probe."""

    def __init__(self, run_dir: Path) -> None:
        self.conditions: list[Condition] = []
        self._run_dir = run_dir
        self._workers: dict[Path, FileWorker] = {}
        self._drives: dict[Path, Path] = {}
        self._slow_probes: dict[Path, int] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(EVERY_S)
            if (state := read_state(self._run_dir)) is not None:
                await self.poll(list(role_directories(state, ("store", "pool"))))

    async def poll(self, directories: list[Path]) -> None:
        slow = await asyncio.gather(*map(self._is_slow, directories))
        counts = zip(directories, slow, strict=True)
        self._slow_probes = {path: self._slow_probes.get(path, 0) + 1 for path, is_slow in counts if is_slow}
        drives = {self._drives.get(path, path) for path, count in self._slow_probes.items() if count >= _SLOW_PROBES}
        self.conditions = [_slow_drive(drive) for drive in sorted(drives)]

    async def _is_slow(self, directory: Path) -> bool:
        def write() -> None:
            with contextlib.suppress(OSError):  # The role reports a drive that is missing, full or failing.
                self._drives[directory] = mount_point(directory)
                with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
                    file.write(b"\0")
                    os.fdatasync(file)

        probe = self._workers.setdefault(directory, FileWorker()).submit(write)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(probe), failure_timeout_s(SLOW_S))
        return probe.cancelled() or not probe.done()


def _slow_drive(drive: Path) -> Condition:
    message = f"has a slow drive, {drive}, on which each synced write takes more than {failure_timeout_s(SLOW_S):g} s"
    return Condition(kind="slow-drive", subject=str(drive), message=message, command="iostat -x 1")
