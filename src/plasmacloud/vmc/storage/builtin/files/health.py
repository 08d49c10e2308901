"""Watches the file system of a drive: its space, and whether it still completes writes."""

import asyncio
import errno
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.files.free_space import Fullness, Space, measure, mount_point
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.workers import in_thread

CHECK_S: Final = 1.0
"""How often a drive or its shared lock is checked, and so how often the tasks that act on the results run."""
_WRITE_EVERY_S: Final = 5.0
_HUNG_S: Final = 15.0
"""How long a test write may take. This is generous, because no other replica serves as a comparison here."""
FLOOR_MARKER: Final = "space-floor"
"""A drive gets this file once it has had space to spare. Until then guests may use its floor, as they could before
release 0.5.0, so that an upgrade pauses none of them."""
_STEP_BYTES: Final = 1 << 30

log = get_logger("pool")


class DriveHealth:
    """The space and health of a drive, which `run` updates. Its test writes reveal the failure of an idle drive.

    ``check_mount`` blocks, and returns why ``directory`` must not be used, or an empty string.
    """

    def __init__(self, directory: Path, check_mount: Callable[[], str] = str) -> None:
        self._directory = directory
        self._check_mount = check_mount
        self._checking: asyncio.Future[str] | None = None
        self.free_bytes = self.total_bytes = self.device = 0
        self.level = Fullness.OK
        self.mount = ""
        self.problem = ""
        self._written_at = 0.0
        self._refuses_writes = False  # A quota or a thin volume can run out although the file system shows free space.

    @property
    def is_full(self) -> bool:
        """Whether the drive is too full for a new replica."""
        return self.level >= Fullness.BACKFILLFULL

    @property
    def space(self) -> Space:
        return Space(self.total_bytes, self.free_bytes)

    @property
    def rounded_free_bytes(self) -> int:
        """The free space in steps, so that a record does not change with every write."""
        step = min(_STEP_BYTES, max(1, self.total_bytes // 100))
        return self.free_bytes // step * step

    async def run(self) -> None:
        try:
            while True:
                await self.check()
                await asyncio.sleep(until_tick_s(CHECK_S))
        finally:
            if self._checking is not None:
                self._checking.cancel()

    async def check(self) -> None:
        """Update the observations. If the drive hangs, the next call waits for the same test."""
        check = self._checking = self._checking or asyncio.ensure_future(in_thread(self._check))
        for _ in range(
            round(failure_timeout_s(_HUNG_S) / CHECK_S)
        ):  # counted, so that a frozen process does not blame the disk
            if (await asyncio.wait({check}, timeout=CHECK_S))[0]:
                self._checking = None
                self._set(check.result())
                return
        self._set(f"its disk has not responded for {failure_timeout_s(_HUNG_S):g} s")

    def _set(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("the pool's disk is failing", directory=str(self._directory), problem=problem)
        elif self.problem and not problem:
            log.info("the pool's disk works again", directory=str(self._directory))
        self.problem = problem

    def _check(self) -> str:
        try:
            if problem := self._check_mount():
                return problem
            self.update_space()
            reserve.reclaim_if_low(self._directory / "disks")
            if self.problem or time.monotonic() > self._written_at + _WRITE_EVERY_S:
                self._write()
                self._written_at, self._refuses_writes = time.monotonic(), False
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                return f"a test write failed: {error.strerror}"
            self._refuses_writes, self.level = True, Fullness.FULL
        return ""

    def update_space(self) -> None:
        self.total_bytes, self.free_bytes = measure(self._directory / "disks")
        self.level = Fullness.FULL if self._refuses_writes else self.space.level(self.level)
        if (device := self._directory.stat().st_dev) != self.device:
            self.device, self.mount = device, str(mount_point(self._directory))

    def _write(self) -> None:
        file = os.open(self._directory / "probe", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(file, bytes(4096), 0)
            os.fdatasync(file)
        finally:
            os.close(file)
        with tempfile.TemporaryFile(dir=self._directory, buffering=0) as new:  # Only a new block needs space.
            new.write(bytes(4096))
        if not self.is_full and not (self._directory / FLOOR_MARKER).exists():
            (self._directory / FLOOR_MARKER).touch(0o600)
