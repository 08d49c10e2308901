"""A pool's directory that several machines have mounted: one server has its lock, the others stand by.

The lock is the fence between servers, so the file system has to refuse the writes of whoever has lost it. NFSv4 does
(fcntl(2), "Lost locks"), and CephFS shuts out a client that it evicts. QEMU holds such a lock on each disk.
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
from plasmacloud.vmc.model.records import SERVERS, DiskServer, decode_record, encode_record
from plasmacloud.vmc.storage.directory import Disks, open_lock

_FENCING: Final = ("nfs4", "ceph")
_OF_ONE_KERNEL: Final = ("ext4", "xfs", "btrfs", "zfs", "tmpfs", "overlay")
_RECOVERS: Final = Path("/sys/module/nfs/parameters/recover_lost_locks")
_LOOK_S: Final = 0.1
_CHECK_S: Final = 1.0

log = get_logger("pool")


def mount_problem(directory: Path, mounts: str) -> str:
    """Why its locks are no fence; empty: they are. ``mounts``: as in /proc/self/mounts. Pure."""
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


async def take_directory(client: Client, directory: Path, own: DiskServer) -> Disks:
    """Stand by until it is this server's. ``own``: its record, but for the name. Raises `ConfigError`."""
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
    return Disks(directory, shared_lock=lock)


async def watch_lock(files: Disks) -> None:
    """Raises `PlasmaError` when it is lost: Linux tells that only to whoever writes."""
    while True:
        await asyncio.sleep(_CHECK_S)
        try:
            await asyncio.to_thread(files.check_lock)
        except OSError as error:
            hint = "started again, this server stands by"
            raise PlasmaError(f"the lock of {files.directory} is lost: {error.strerror}", hint=hint) from error


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""


async def _wait_for_lock(lock: int) -> None:
    """On the event loop: a server whose mount hangs must not go on saying that it stands by."""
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
    log.info("stands by: another server has the shared directory", directory=str(directory), server=server)
    record = DiskServer(
        name=f"{server}@{own.address}", pool=own.pool, address=own.address, host=own.host, stands_in_for=server
    )
    await announce(client, f"{SERVERS}{own.pool}/{record.name}", lambda: encode_record(record))


async def _wait_for_record(client: Client, server: str, own: DiskServer) -> None:
    """Until the store, too, has given up the server before this one."""
    log.info("has the lock of the shared directory, and serves once the store knows of no other holder")
    while server:
        with contextlib.suppress(ClientError):
            found = (await client.get(f"{SERVERS}{own.pool}/{server}")).first
            if found is None or decode_record(found.value, DiskServer).address == own.address:
                return
        await asyncio.sleep(_LOOK_S)
