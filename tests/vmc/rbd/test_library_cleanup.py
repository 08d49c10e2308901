"""Several servers of an RBD pool delete the same unused images."""

import asyncio
import errno
import threading
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from rbd_servers import administrator

from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.storage.rbd.data import library_cleanup
from plasmacloud.vmc.storage.rbd.data.library import Library, read_library
from plasmacloud.vmc.storage.rbd.data.library_cleanup import LibraryCleanup
from plasmacloud.vmc.storage.shared.ceph import librbd
from plasmacloud.vmc.storage.shared.ceph.librados import CephError
from plasmacloud.vmc.storage.shared.ceph.owned_images import delete_owned, planned_image
from support.wait import DEADLINE_S, wait_until_async

pytestmark = pytest.mark.extended


@pytest.fixture
def run(vm_store, ceph, monkeypatch):
    """Return a function that runs a scenario with two servers and two unused images, which it must delete."""
    monkeypatch.setattr(library_cleanup, "_BUSY_RETRY_S", 0)

    async def serve(scenario, admin):
        garbage = tuple(planned_image(admin.config.namespace, label) for label in ("first", "second"))
        for entry in garbage:
            librbd.create_image(admin, entry.name, 1 << 20)
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client:
            servers = []
            for name in ("h1", "h2"):
                pool = SimpleNamespace(client=client, config=admin.config, ceph=admin, server=name)
                library = Library(pool, lambda: None)
                await library.update(lambda record: replace(record, garbage=garbage))
                servers.append(LibraryCleanup(pool, library))
            await scenario(servers, garbage)
        assert not read_library(admin).garbage
        assert not ceph.run("rbd", "ls", f"{ceph.pool}/{admin.config.namespace}").split()

    with administrator(ceph) as admin:
        yield lambda scenario: asyncio.run(serve(scenario, admin))


def test_a_server_skips_only_the_image_that_another_is_deleting(run, monkeypatch):
    started, may_continue = [], threading.Event()

    def stall_first_deletion(ceph, entry):
        started.append(entry)
        assert len(started) > 1 or may_continue.wait(DEADLINE_S)
        delete_owned(ceph, entry)

    async def scenario(servers, garbage):
        stalled = asyncio.create_task(servers[0].run())
        try:
            await wait_until_async(lambda: started)
            await servers[1].run()
            assert started == list(garbage)
            assert servers[1].is_due(), "the second server must try again, because the first may die"
        finally:
            may_continue.set()
            await stalled

    monkeypatch.setattr(library_cleanup, "delete_owned", stall_first_deletion)
    run(scenario)


def test_an_image_that_cannot_be_deleted_does_not_block_the_others(run, monkeypatch):
    deleted = []

    def fail_for_first(ceph, entry):
        if entry.name.startswith("first"):
            raise CephError(errno.EIO, "delete the first image")
        delete_owned(ceph, entry)
        deleted.append(entry)

    async def scenario(servers, garbage):
        with monkeypatch.context() as patch:
            patch.setattr(library_cleanup, "delete_owned", fail_for_first)
            with pytest.raises(CephError, match="the first image"):
                await servers[0].run()
        assert deleted == [garbage[1]]
        await servers[0].run()

    run(scenario)


def test_a_deletion_stays_due_if_the_store_cannot_grant_its_lock(run, monkeypatch):
    def unavailable(*_arguments, **_options):
        raise ClientError("the store is unavailable")

    async def scenario(servers, _garbage):
        with monkeypatch.context() as patch:
            patch.setattr(Client, "lease", unavailable)
            with pytest.raises(ClientError):
                await servers[0].run()
        await servers[0].run()

    run(scenario)
