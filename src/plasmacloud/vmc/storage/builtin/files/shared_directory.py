"""A pool directory that several machines mount. One server holds its lock, and the others stand by.

The lock is the fence between servers, so the file system must refuse writes from a client that has lost it. NFSv4 does
(fcntl(2), "Lost locks"), and CephFS blocks a client that it evicts. QEMU holds such a lock on each disk.
"""

import asyncio
import contextlib
import fcntl
import os
import re
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, ClientError
from plasmacloud.control.duties import announce
from plasmacloud.vmc.model.records import SERVERS, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.files.directory import PoolDirectory, open_lock
from plasmacloud.vmc.storage.builtin.files.health import CHECK_S

_FENCING: Final = ("nfs4", "ceph")
_OF_ONE_KERNEL: Final = ("ext4", "xfs", "btrfs", "zfs", "tmpfs", "overlay")
_RECOVERS: Final = Path("/sys/module/nfs/parameters/recover_lost_locks")
_LOOK_S: Final = 0.1

log = get_logger("pool")


def mount_problem(directory: Path, mounts: str) -> str:
    """Return why locks in this directory cannot fence, or an empty string. ``mounts`` is /proc/self/mounts."""
    kind, options, depth = "unknown", "", 0
    for fields in map(str.split, mounts.splitlines()):
        point = Path(re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[1]))
        if directory.is_relative_to(point) and len(point.parts) >= depth:
            kind, options, depth = fields[2], fields[3], len(point.parts)
    if kind not in (*_FENCING, *_OF_ONE_KERNEL):
        return f"its file system, {kind}, is not known to stop a machine that has lost its locks"
    if unsafe := re.search(r"\b(nolock|local_lock=(?!none)\w+|soft|softerr)\b", options):
        return f"it is mounted with {unsafe[0]}"
    return ""


async def take_directory(client: Client, directory: Path, own: DiskServer) -> PoolDirectory:
    """Stand by until this server holds the directory. ``own`` is its record without the name. Raises `ConfigError`."""
    lock = open_lock(directory)
    try:
        problem = mount_problem(Path(os.readlink(f"/proc/self/fd/{lock}")), _read(Path("/proc/self/mounts")))
        if problem or _read(_RECOVERS) == "Y":
            hint = "mount it as CephFS, or as NFSv4 with hard,local_lock=none"
            raise ConfigError(f"{directory} cannot be shared: {problem or f'{_RECOVERS} is on'}", hint=hint)
        await run_until_first_ends(_wait_for_lock(lock), _stand_by(client, directory, own))
        await _wait_for_record(client, _read(directory / "server"), own)
    except BaseException:
        os.close(lock)
        raise
    return PoolDirectory(directory, shared_lock=lock)


async def watch_lock(files: PoolDirectory) -> None:
    """Raise `PlasmaError` when the lock is lost. Linux reports that only on a write, so this writes periodically."""
    while True:
        await asyncio.sleep(CHECK_S)
        try:
            await asyncio.to_thread(files.check_lock)
        except OSError as error:
            hint = "restart this server; it will then stand by"
            raise PlasmaError(f"the lock of {files.directory} is lost: {error.strerror}", hint=hint) from error


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""


async def _wait_for_lock(lock: int) -> None:
    """Poll for the lock on the event loop, so that a server whose mount hangs also stops renewing its lease."""
    while True:
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            await asyncio.sleep(_LOOK_S)
        except OSError as error:
            raise ConfigError(f"the shared directory cannot be locked: {error.strerror}") from error


async def _stand_by(client: Client, directory: Path, own: DiskServer) -> None:
    while True:
        await asyncio.sleep(_LOOK_S)
        if server := _read(directory / "server"):
            break
    log.info("standing by: another server holds the shared directory", directory=str(directory), server=server)
    record = DiskServer(
        name=f"{server}@{own.address}", pool=own.pool, address=own.address, host=own.host, stands_in_for=server
    )
    await announce(client, f"{SERVERS}{own.pool}/{record.name}", lambda: encode_record(record))


async def _wait_for_record(client: Client, server: str, own: DiskServer) -> None:
    """Wait until the previous holder's record has also expired in the store."""
    log.info("locked the shared directory; waiting for the previous holder's lease to expire")
    while server:
        with contextlib.suppress(ClientError):
            found = (await client.get(f"{SERVERS}{own.pool}/{server}")).first
            if found is None or decode_record(found.value, DiskServer).address == own.address:
                return
        await asyncio.sleep(_LOOK_S)
