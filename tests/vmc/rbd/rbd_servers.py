"""Servers of an RBD pool in the test's process, and clients that connect in the way that a host connects QEMU."""

import asyncio
import contextlib
from unittest import mock

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.host.ceph import pool_process
from plasmacloud.vmc.host.config import HostConfig, StoreConfig
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS, CephPool
from plasmacloud.vmc.service.ceph_files import read_client_options, read_keyring
from plasmacloud.vmc.storage.rbd.guest_users import read_key
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.librbd import create_namespace
from support.wait import DEADLINE_S


def definition(ceph, name="default", keyring=None):
    user, key = read_keyring((keyring or ceph.keyring).read_text())
    options = read_client_options(ceph.config.read_text(), user)
    return CephPool(name=name, ceph_pool=ceph.pool, user=user, key=key, options=options)


@contextlib.contextmanager
def administrator(ceph, name="default"):
    with contextlib.closing(Ceph(definition(ceph, name), int(DEADLINE_S))) as connection:
        create_namespace(connection)
        yield connection


def connect_as(admin, user):
    config = msgspec.structs.replace(admin.config, user=user, key=read_key(admin, user))
    return contextlib.closing(Ceph(config, int(DEADLINE_S)))


@contextlib.asynccontextmanager
async def rbd_servers(client, config, directory, hosts=("h1", "h2")):
    key, tasks = CEPH_POOLS + config.name, []
    await client.put(key, msgspec.json.encode(config))
    for name in hosts:
        store = StoreConfig(endpoints=tuple(client.endpoints))
        host = HostConfig(
            name=name, data_dir=str(directory / name), store=store, console="127.0.0.1:1", cpus=1, memory_mib=1
        )
        tasks.append(asyncio.create_task(pool_process.run(host, client, key, "127.0.0.1")))
    lease = client.lease
    try:
        # The tests make blocking calls to Ceph on the servers' event loop, which then cannot renew a short lease.
        with mock.patch.object(client, "lease", lambda _ttl_s, **options: lease(int(DEADLINE_S), **options)):
            yield
    finally:
        await cancel_all(*tasks)
        for task in tasks:
            assert task.cancelled(), task.result()
