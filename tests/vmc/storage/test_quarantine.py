"""The quarantine of surplus replicas across restarts of their server."""

import asyncio
import contextlib
from unittest.mock import AsyncMock

import pytest
from virtual_cloud import COPIES_KEY, UUID, VirtualCloud, edit

from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.disk.disk_files import DiskFiles
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth
from plasmacloud.vmc.storage.builtin.peers.peer_monitor import PeerMonitor
from plasmacloud.vmc.storage.builtin.server.quarantine import QUARANTINE_S, Quarantine
from plasmacloud.vmc.storage.builtin.server.server import PoolServer
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.shared import workers
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.virtual_time import in_virtual_time, running


@pytest.mark.parametrize(("store_id", "epoch", "continues"), [(1, 7, True), (2, 7, False), (1, 8, False)])
def test_a_quarantine_continues_after_a_restart_unless_the_store_or_the_replica_differs(
    tmp_path, store_id, epoch, continues
):
    before = Quarantine(tmp_path / "file", 500)
    assert not before.has_ended("disk", 1, 7, 500)
    asyncio.run(before.save(500 + QUARANTINE_S - 10))
    after = Quarantine(tmp_path / "file", 0)
    assert [after.has_ended("disk", store_id, epoch, at_s) for at_s in (9, 10)] == [False, continues]


@pytest.mark.parametrize("quarantine_s", [1, QUARANTINE_S])
@in_virtual_time
async def test_a_server_keeps_a_replica_that_was_replaced_in_its_absence_until_the_quarantine_ends(
    tmp_path, monkeypatch, quarantine_s
):
    monkeypatch.setattr(workers, "spawn", lambda job: job())
    monkeypatch.setattr(f"{Quarantine.__module__}.QUARANTINE_S", quarantine_s)
    monkeypatch.setattr(DriveHealth, "run", AsyncMock())  # A full drive would end the quarantine.
    monkeypatch.setattr(PeerMonitor, "survey", lambda _, view, **__: view.with_peers("ab", answers=True))
    monkeypatch.setattr(PeerMonitor, "for_disk", lambda _, _vm, _disk, _replica, view, _placement: view)
    cloud = VirtualCloud(edit(COPIES_KEY, epoch=3, holders=["a", "b", "x"], store_id=1))
    with contextlib.closing(PoolDirectory(tmp_path)) as directory:
        files = DiskFiles(directory, DiskMetadata(vm="web", uuid=UUID), {}, None)
        files.create("", 4096)
        files.write_metadata(epoch=1)
        own = DiskServer(name="x", pool="default", address="x:1", host="x")
        server = PoolServer(cloud, own, directory, None, NbdListener(None), PoolTls(), PoolSettings(), None)
        async with running(server.run()):
            await asyncio.sleep(5)
        assert bool(directory.volumes()) == (quarantine_s > 5)
