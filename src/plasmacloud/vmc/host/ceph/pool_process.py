"""The agent's child that serves one Ceph pool or checks one candidate. Running guests do not depend on it.

Its arguments are the `AgentConfig`, the key of the pool's definition, and the address to listen on.
"""

import asyncio
import contextlib
import functools
import os
import signal
import sys
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import configure_logging
from plasmacloud.base.nonblocking_log import NonBlockingLog
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client
from plasmacloud.vmc.host.config import AgentConfig, HostConfig
from plasmacloud.vmc.model.ceph_pools import CEPH_CANDIDATES, CEPH_CHECKS, CephPool
from plasmacloud.vmc.model.store_identity import (
    read_identity,
)
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.rbd.access_check import check_access, check_qemu
from plasmacloud.vmc.storage.rbd.main import serve
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.rbd.registration import Registration
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.pool_files import pool_directory, write_config


async def run(host: HostConfig, client: Client, key: str, listen: str) -> None:
    """Check or serve the definition under ``key``. Raises `PlasmaError` or `OSError`."""
    answer = await client.get(key)
    if (stored := answer.first) is None:
        return
    config = msgspec.json.decode(stored.value, type=CephPool)
    if key.startswith(CEPH_CANDIDATES):
        problem = await asyncio.to_thread(_check, config, answer.header.cluster_id)
        await client.put(f"{CEPH_CHECKS}{key.removeprefix(CEPH_CANDIDATES)}/{host.name}", problem, lease=stored.lease)
        return
    write_config(pool_directory(Path(host.data_dir), config.name), config)
    registration = Registration(
        client, config, stored.mod_revision, await read_identity(client), host.name, host.console
    )
    connect = functools.partial(_connect, host, client, config, registration.view.name, listen)
    data_dir = os.open(host.data_dir, os.O_PATH)  # The full path may be too long for a socket.
    try:
        await serve(connect, registration, f"/proc/self/fd/{data_dir}")
    finally:
        os.close(data_dir)


def _check(config: CephPool, store_id: int) -> str:
    try:
        check_qemu(find_qemu())
        check_access(config, store_id)
    except PlasmaError as error:
        return str(error)
    return ""


def _connect(host: HostConfig, client: Client, config: CephPool, server: str, listen: str) -> RbdPool:
    qemu, files, directory = find_qemu(), host.store.tls_files, pool_directory(Path(host.data_dir), config.name)
    check_qemu(qemu)
    return RbdPool(
        client=client,
        config=config,
        server=server,
        directory=directory,
        qemu=qemu,
        listen=Address(listen, config.image_port),
        advertise=Address(parse_address(host.console).host, config.image_port),
        server_tls=ServerTls(files, require_client=True, protocols=()) if host.tls else None,
        ceph=Ceph(config),
    )


async def _main(encoded: str, key: str, listen: str) -> None:
    config = msgspec.json.decode(encoded, type=AgentConfig)
    os.umask(0o077)
    with contextlib.closing(NonBlockingLog(os.fdopen(config.log_fd, "w"))) as output:
        configure_logging(config.host.log_level, config.host.log_format, output)  # type: ignore[arg-type]
        async with config.host.store.connect() as client:
            work = asyncio.create_task(run(config.host, client, key, listen))
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, work.cancel)
            with contextlib.suppress(asyncio.CancelledError):
                await work


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
