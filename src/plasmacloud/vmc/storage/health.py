"""Watches the file system of a pool's directory: its space, and whether it still completes writes."""

import asyncio
import errno
import os
import time
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.storage.directory import PoolDirectory
from plasmacloud.vmc.storage.engine import reserve
from plasmacloud.vmc.storage.engine.workers import in_thread

_EVERY_S: Final = 1.0
_WRITE_EVERY_S: Final = 5.0
_HUNG_S: Final = 15.0
"""This is far longer than a replica may hang, because no other disk serves as a comparison here."""
_FULL_SHARE: Final = 0.02
_FULL_BYTES: Final = 1 << 30
"""A file system is full if it has less free space than both this size and the share above."""

log = get_logger("pool")


class DiskHealth:
    """The latest observations, which `run` keeps up to date. An idle disk fails unnoticed without its test writes."""

    def __init__(self, files: PoolDirectory) -> None:
        self._files = files
        self.free_bytes, self.total_bytes = files.space()
        self.problem = ""
        self._written_at = 0.0

    @property
    def is_full(self) -> bool:
        return self.free_bytes < min(_FULL_BYTES, self.total_bytes * _FULL_SHARE)

    async def run(self) -> None:
        while True:
            check = asyncio.ensure_future(in_thread(self._check))
            try:
                for _ in range(round(_HUNG_S / _EVERY_S)):  # counted, so that a frozen process does not blame the disk
                    await asyncio.wait({check}, timeout=_EVERY_S)
                if not check.done():
                    self._set(f"its disk has not responded for {_HUNG_S:g} s")
                self._set(await check)
            finally:
                check.cancel()
            await asyncio.sleep(_EVERY_S)

    def _set(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("the pool's disk is failing", directory=str(self._files.directory), problem=problem)
        elif self.problem and not problem:
            log.info("the pool's disk works again", directory=str(self._files.directory))
        self.problem = problem

    def _check(self) -> str:
        try:
            self.free_bytes, self.total_bytes = self._files.space()
            reserve.reclaim_if_low(self._files.directory / "disks")
            if self.problem or time.monotonic() > self._written_at + _WRITE_EVERY_S:
                self._write()
                self._written_at = time.monotonic()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                return f"a test write failed: {error.strerror}"
        return ""

    def _write(self) -> None:
        file = os.open(self._files.directory / "probe", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(file, bytes(4096), 0)
            os.fdatasync(file)
        finally:
            os.close(file)
