"""Runs the server of an RBD pool, which reports an unreachable Ceph instead of exiting."""

import asyncio
import errno
import functools
from collections.abc import Callable
from contextlib import closing
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.vmc.storage.rbd.contents import PoolContents
from plasmacloud.vmc.storage.rbd.grants import Grants
from plasmacloud.vmc.storage.rbd.guest_socket import serve_guests
from plasmacloud.vmc.storage.rbd.health import CephHealth, probe
from plasmacloud.vmc.storage.rbd.ownership import check_owner
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.rbd.registration import Registration
from plasmacloud.vmc.storage.rbd.server import RbdServer
from plasmacloud.vmc.storage.shared.ceph import close_guard
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, ignoring
from plasmacloud.vmc.storage.shared.ceph.pool_files import socket_name
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_PROBE_S: Final = 5.0

log = get_logger("pool")


async def serve(connect: Callable[[], RbdPool], registration: Registration, data_dir: str) -> None:
    """Serve until cancelled. ``connect`` blocks, and is repeated while it raises `PlasmaError`."""

    async def connect_and_serve() -> None:
        pool = await _connect(connect, registration)
        contents = PoolContents(pool)
        registration.describe = contents.describe
        log.info("serving disks in Ceph", pool=pool.config.name, client=pool.ceph.address)
        server = RbdServer(pool, contents, registration)
        guests = await serve_guests(pool.ceph, pool.directory, f"{data_dir}/{socket_name(pool.config.name)}")
        grants = Grants(pool.ceph, registration.store.store_id, server.disk_of)
        keeper = await asyncio.start_unix_server(grants.answer, f"{data_dir}/{socket_name(pool.config.name, 'grants')}")
        guard = await asyncio.start_unix_server(
            functools.partial(close_guard.lend_lock, pool.lock_of),
            f"{data_dir}/{socket_name(pool.config.name, close_guard.SOCKET)}",
        )
        with closing(pool.ceph), closing(guests), closing(keeper), closing(guard):
            await run_until_first_ends(server.run(), contents.run(), _watch_health(pool.ceph, registration))

    await run_until_first_ends(registration.run(), connect_and_serve())


async def _connect(connect: Callable[[], RbdPool], registration: Registration) -> RbdPool:
    errors = ErrorThrottle("use Ceph")
    pool: RbdPool | None = None
    while True:
        try:
            if pool is None:
                connected: RbdPool = await in_thread(connect)
                pool = connected
            await in_thread(check_owner, pool.ceph, registration.store.cluster_id, claim=True)
            return pool
        except PlasmaError as error:
            errors.failed(error)
            registration.health = CephHealth(problem=str(error))
        await asyncio.sleep(_PROBE_S)


async def _watch_health(ceph: Ceph, registration: Registration) -> None:
    """Keep the health current. One failure is no evidence: it may be due to one OSD, or to a pause of this machine."""
    errors, has_failed = ErrorThrottle("reach Ceph"), False
    while True:
        try:
            registration.health, has_failed = await probe(ceph), False
            errors.succeeded()
            with ignoring(errno.ETIMEDOUT):  # One unavailable object must not stop the whole pool.
                await in_thread(check_owner, ceph, registration.store.cluster_id, claim=False)
        except CephError as error:
            if error.errno == errno.ESHUTDOWN:
                raise  # Only a new process gets a new client address.
            if not has_failed:
                has_failed = True
                continue
            errors.failed(error)
            registration.health = CephHealth(problem=str(error))
        await asyncio.sleep(_PROBE_S)
