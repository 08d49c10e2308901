"""Copies a disk at one point in time into a qcow2 file, while its guest keeps writing.

The storage daemon copies each block before it is overwritten. The job cannot run beside a mirror, so it runs on the
secondary replica, or on the only replica. Any step of a failover aborts it.
"""

import asyncio
import contextlib
import secrets
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.units import format_size
from plasmacloud.vmc.storage.daemon import CLOSE_S, DaemonError, Ended, Refused, StorageDaemon
from plasmacloud.vmc.storage.directory import sync_file
from plasmacloud.vmc.storage.images.protocol import GAVE_WAY

_KEPT_FREE_BYTES: Final = 1 << 30
"""The space to keep free, because a block that cannot be copied would fail the guest's write."""
_LOOK_S: Final = 0.2


class DiskSnapshot:
    """One backup job. Its methods raise `DaemonError`, and `begin` and `end` must be called under the disk's lock."""

    def __init__(self, daemon: StorageDaemon, source: Path, target: Path) -> None:
        self._daemon = daemon
        self._source, self._target = source, target
        self._name = f"snap{secrets.token_hex(4)}"
        self._ended = False

    async def begin(self, disk: str) -> None:
        """Start the job. The copy has the contents of the disk at this moment."""
        execute, name, stat = self._daemon.execute, self._name, self._source.stat()
        self._check_space(stat.st_blocks * 512)
        self._target.touch()
        node, unsynced = await self._daemon.node(disk, self._source), {"cache": {"no-flush": True}}
        await execute(
            "blockdev-add", {"driver": "file", "node-name": f"{name}.file", "filename": str(self._target), **unsynced}
        )
        image = {"driver": "qcow2", "file": f"{name}.file"}
        await execute("blockdev-create", {"job-id": name, "options": {**image, "size": stat.st_size}})
        await self._conclude()
        await execute("blockdev-add", {**image, "node-name": name, "detect-zeroes": "on", **unsynced})
        by_hand = {"auto-finalize": False, "auto-dismiss": False}
        await execute(
            "blockdev-backup", {"job-id": name, "device": f"{node}.image", "target": name, "sync": "full", **by_hand}
        )

    async def copied(self, alive: Callable[[], Awaitable[None]]) -> None:
        """Wait until the copy is complete, and call ``alive`` whenever it makes progress."""
        done = -1
        while (job := await self._job()) and "error" not in job and not self._ended:
            if job["status"] == "pending":
                # Otherwise the daemon would sync, and block meanwhile.
                await asyncio.to_thread(sync_file, self._source)
                return
            if job["current-progress"] != done:
                done, deadline_s = job["current-progress"], asyncio.get_running_loop().time() + 120
                await alive()
            elif asyncio.get_running_loop().time() > deadline_s:
                raise DaemonError("the copy of the disk has made no progress for two minutes")
            self._check_space(0)
            await asyncio.sleep(_LOOK_S)
        raise DaemonError(job.get("error", GAVE_WAY), hint="try again")

    async def end(self) -> bool:
        """Remove the job and its nodes. Return whether this call closed a complete copy."""
        if self._ended:
            return False
        self._ended = True
        try:
            if job := await self._job():
                with contextlib.suppress(Refused):  # It has already ended.
                    await self._daemon.execute(
                        "job-finalize" if job["status"] == "pending" else "job-cancel", {"id": self._name}
                    )
                await self._conclude()
            for node in (self._name, f"{self._name}.file"):
                with contextlib.suppress(Refused):  # It was never created.
                    await self._daemon.execute("blockdev-del", {"node-name": node})
        except Ended:
            return False
        return job.get("status") == "pending"

    async def _conclude(self) -> None:
        for _ in range(int(CLOSE_S / 0.01)):
            if (await self._job()).get("status") == "concluded":
                await self._daemon.execute("job-dismiss", {"id": self._name})
                return
            await asyncio.sleep(0.01)
        await self._daemon.kill()
        raise Ended("a backup job did not end, so the storage daemon was killed")

    async def _job(self) -> dict[str, Any]:
        return next((job for job in await self._daemon.execute("query-jobs") if job["id"] == self._name), {})

    def _check_space(self, size_bytes: int) -> None:
        if shutil.disk_usage(self._target.parent).free < size_bytes + _KEPT_FREE_BYTES:
            raise DaemonError(f"the pool needs {format_size(size_bytes + _KEPT_FREE_BYTES)} free to copy this disk")
