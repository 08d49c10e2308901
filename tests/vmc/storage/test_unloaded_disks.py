"""A disk that does not load neither keeps its server from starting nor escapes the check of its serial number."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from pool_views import amended

from plasmacloud.client import Client
from plasmacloud.vmc.model.records import COPIES, encode_record
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.primary_steps import hand_over_unloaded
from plasmacloud.vmc.storage.builtin.decisions.state import PoolView
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import FileStatus
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.processes import worker_pool
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport, StepBasis
from plasmacloud.vmc.storage.builtin.processes.remote_disk import RemoteDisk
from plasmacloud.vmc.storage.builtin.server.serials import SERIALS, Serials
from support.wait import DEADLINE_S

WEB = Copies(vm="web", uuid="01234567", pool="p", epoch=2, server="a", replica="b", in_sync=True, holders=("a", "b"))
VIEW = amended(PoolView(name="a", pool="p", address="a:1", store_id=1), alive={"b": "b:1"})


def test_the_wait_for_a_disk_that_never_loads_ends(monkeypatch):
    monkeypatch.setattr(worker_pool, "HEARTBEAT_S", 0.001)
    monkeypatch.setattr(worker_pool, "_LOAD_S", 0.003)
    disk = RemoteDisk(WEB.disk, WEB.vm, WEB.uuid)
    asyncio.run(asyncio.wait_for(worker_pool.WorkerPool.reopen(SimpleNamespace(disks={disk.name: disk})), DEADLINE_S))
    assert not disk.is_ready


def test_an_unloaded_primary_is_handed_to_its_secondary():
    handed = hand_over_unloaded(WEB, VIEW).copies
    assert (handed.server, handed.synced, handed.before, handed.holders) == ("b", (), "a", ("a", "b"))


@pytest.mark.parametrize(
    ("record", "view"),
    [
        ({"in_sync": False}, {}),
        ({"server": "c"}, {}),
        ({"store_id": 2}, {}),
        ({"awaited": ("a",)}, {}),
        ({}, {"alive": {}}),
        ({}, {"failing": frozenset("b")}),
        ({}, {"holds": True}),
    ],
)
def test_the_handover_needs_a_trusted_record_and_a_healthy_secondary(record, view):
    assert hand_over_unloaded(replace(WEB, **record), amended(VIEW, **view)) is None


@pytest.mark.parametrize(("serial", "is_distrusted"), [(6, True), (7, False)])
def test_a_replica_that_loads_late_is_checked_before_it_gets_a_new_serial_number(store, serial, is_distrusted):
    async def main():
        async with Client([store], timeout=DEADLINE_S) as client:
            await client.put(COPIES + WEB.disk, encode_record(WEB))
            await client.put(SERIALS + "a", json.dumps({WEB.disk: 7}))
            disk = RemoteDisk(WEB.disk, WEB.vm, WEB.uuid)
            disk.run = AsyncMock()
            serials = Serials(client, "a", {disk.name: disk})
            await serials.check()
            await serials.advance()
            assert serials.unchecked == json.loads((await client.get(SERIALS + "a")).first.value) == {disk.name: 7}

            files = FileStatus(metadata=DiskMetadata(vm=WEB.vm, uuid=WEB.uuid, serial=serial))
            disk.update(Endpoint(), DiskReport(files=files, basis=StepBasis("loaded")))
            await serials.advance()
            assert (disk.run.await_args_list[0].args == (Disk.distrust, 7)) == is_distrusted
            assert not serials.unchecked
            await client.delete("/", prefix=True)

    asyncio.run(main())
