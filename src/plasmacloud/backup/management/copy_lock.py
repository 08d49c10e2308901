"""Keeps two commands from changing one copy at once, which needs no cluster.

A folder on a local file system has its file lock. S3 has no locks, and those of a share may be missing or local to each
machine. There, the holder of the lock rewrites an object regularly, and stops as soon as that fails
or the object names another holder. A contender takes over once it has watched the object stay unchanged for longer than
a holder continues without a renewal. So neither synchronized clocks nor conditional writes nor deletions are needed.
"""

import asyncio
import contextlib
import errno
import hashlib
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar

from plasmacloud.backup.chunks.blobs import Blobs
from plasmacloud.backup.destinations import BackupDestination, BucketDestination
from plasmacloud.backup.folder import Busy
from plasmacloud.backup.mounts import is_local
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably
from plasmacloud.base.tasks import run_until_first_ends

_LOCK: Final = "copy.lock"
_RENEW_S: Final = 15.0
_ANSWER_S: Final = 45.0
_ABANDONED_S: Final = 2 * (_RENEW_S + _ANSWER_S)
_SETTLE_S: Final = 2.0
"""A contender that has seen the lock free at the same time has written its own claim within this time, or waits."""

T = TypeVar("T")


async def with_locked_copy(top: BackupDestination, work: Callable[[Path], Awaitable[T]]) -> T:
    """Lock a whole copy, and call ``work`` with a draft file. Raises `Busy` and other `PlasmaError`."""

    async def run() -> None:
        async with top.taking(None, "store", time.time_ns()) as (_, draft):
            results.append(await work(draft))

    results: list[T] = []
    if not isinstance(top, BucketDestination):
        folder = Path(str(top))
        if await on_share(folder, lambda: is_local(folder)):
            await run()
            return results[0]
        with reported_as(StorageError, f"cannot create {folder}"):
            await on_share(folder, lambda: create_directory_durably(folder, mode=0o700))
    with socket.socket(socket.AF_UNIX) as local:  # This refuses the other commands of this machine at once.
        with reported_as(Busy, f"another command is using {top}", hint="wait for it to finish"):
            local.bind(f"\0plasma-backup-copy-{hashlib.sha256(str(top).encode()).hexdigest()}")
        async with top.blobs() as blobs:
            lock = RenewedLock(blobs, str(top))
            await lock.acquire()
            try:
                await run_until_first_ends(run(), lock.keep())
            finally:
                await lock.release()
    return results[0]


class RenewedLock:
    """A lock whose object is empty while it is free. Methods raise `PlasmaError`."""

    def __init__(self, blobs: Blobs, place: str) -> None:
        self._blobs, self._place = blobs, place
        self._holder = f"{socket.gethostname()} {secrets.token_hex(8)} ".encode()
        self._is_written = False
        self._abandoned: bytes | None = None

    async def acquire(self) -> None:
        loop = asyncio.get_running_loop()
        first = seen = await self._blobs.read(_LOCK)
        abandoned_s = loop.time() + _ABANDONED_S
        while seen and seen == first and loop.time() < abandoned_s:
            await asyncio.sleep(_RENEW_S / 3)
            seen = await self._blobs.read(_LOCK)
        began_s = loop.time()
        self._abandoned = first if seen else None
        await self._renew()
        # After a slow claim, another contender may have begun. It notices this claim at its next renewal.
        await asyncio.sleep(_SETTLE_S if loop.time() - began_s < _SETTLE_S else _RENEW_S + _ANSWER_S)
        await self._renew()

    async def keep(self) -> None:
        """Renew the lock until it is lost."""
        while True:
            await asyncio.sleep(_RENEW_S if self._is_written else _SETTLE_S / 4)
            await self._renew()

    async def release(self) -> None:
        with contextlib.suppress(PlasmaError, TimeoutError):  # The next command then waits for it to be abandoned.
            async with asyncio.timeout(_ANSWER_S):
                if (await self._blobs.read(_LOCK) or b"").startswith(self._holder):
                    await self._blobs.write(_LOCK, b"")

    async def _renew(self) -> None:
        try:
            async with asyncio.timeout(_ANSWER_S):
                seen = await self._blobs.read(_LOCK)
                if seen and seen != self._abandoned and not seen.startswith(self._holder):
                    machine = seen[:80].partition(b" ")[0].decode(errors="replace")
                    raise Busy(f"a command on {machine!r} is using {self._place}", hint="wait for it to finish")
                await self._write()
        except TimeoutError:
            raise StorageError(f"{self._place} has not answered for {_ANSWER_S:.0f} s") from None

    async def _write(self) -> None:
        """Write the claim. A full share must still be pruned, so its holder continues without one.

        It then looks so often that it has stopped before a contender's claim has settled.
        """
        try:
            await self._blobs.write(_LOCK, self._holder + secrets.token_hex(8).encode())
        except StorageError as error:
            if getattr(error.__cause__, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
                raise
            self._is_written = False
        else:
            self._is_written = True
