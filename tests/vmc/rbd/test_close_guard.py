"""A running guest closes an RBD image only while the pool's server makes no request to it. These tests need no Ceph."""

import asyncio
import functools
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from plasmacloud.vmc.host.ceph.rbd_connector import RbdConnector
from plasmacloud.vmc.host.qemu.device_options import Drive
from plasmacloud.vmc.model.storage_records import Export, RbdAccess
from plasmacloud.vmc.storage.shared.ceph import close_guard
from support.virtual_time import in_virtual_time, listen

DRIVE = Drive("data", "disk-data", "virtio")


class Host:
    """A QEMU with an unplugged drive, and a pool's server that is the primary of ``disks``."""

    def __init__(self, monkeypatch, disks=("disk",)):
        self.lock, self.closed = asyncio.Lock(), []
        listen("server:1", functools.partial(close_guard.lend_lock, dict.fromkeys(disks, self.lock).get))
        monkeypatch.setattr(asyncio, "open_unix_connection", lambda _: asyncio.open_connection("server", 1))
        access = RbdAccess(pool="default", ceph_pool="vms", disk="disk", user="guest", images={})
        export = Export(uuid="u", generation=1, name="export", rbd=access)
        self.connector = RbdConnector(self, SimpleNamespace(vm="web", uuid="u", generation=1), export, mock.Mock())

    async def execute(self, command, arguments):
        await asyncio.sleep(1)
        if command == "blockdev-del":
            return self.closed.append(arguments["node-name"])
        return [self.connector.node(DRIVE) | {"image": {"virtual-size": 1}}]

    async def take_snapshot(self, duration_s):
        """Return whether QEMU closed the image meanwhile."""
        async with self.lock:
            before = len(self.closed)
            await asyncio.sleep(duration_s)
            return len(self.closed) > before


@in_virtual_time
async def test_an_image_is_closed_between_two_snapshots(monkeypatch):
    host = Host(monkeypatch)
    first = asyncio.create_task(host.take_snapshot(close_guard.WAIT_S / 2))
    closing = asyncio.create_task(host.connector.close(DRIVE))
    assert not await first
    assert not await host.take_snapshot(5)
    assert closing.done()
    assert host.closed == [host.connector.node(DRIVE)["node-name"]]


@in_virtual_time
async def test_an_image_stays_open_during_a_long_snapshot_and_is_closed_by_a_later_attempt(monkeypatch):
    host = Host(monkeypatch)
    snapshot = asyncio.create_task(host.take_snapshot(1.5 * close_guard.WAIT_S))
    with pytest.raises(close_guard.ImageBusy, match="finish a snapshot"):
        await host.connector.close(DRIVE)
    await host.connector.close(DRIVE)
    assert not await snapshot
    assert host.closed


@pytest.mark.parametrize("obstacle", ["another primary", "no server"])
@in_virtual_time
async def test_an_image_stays_open_unless_the_local_server_is_the_primary(monkeypatch, obstacle):
    host = Host(monkeypatch, disks=())
    if obstacle == "no server":
        monkeypatch.setattr(asyncio, "open_unix_connection", mock.AsyncMock(side_effect=FileNotFoundError))
    with pytest.raises(close_guard.ImageBusy, match="server on this host"):
        await host.connector.close(DRIVE)
    assert not host.closed


@in_virtual_time
async def test_a_frozen_host_delays_snapshots_for_a_limited_time(monkeypatch):
    host, began_s = Host(monkeypatch), time.monotonic()
    async with close_guard.safe_to_close("socket", "disk"):
        await host.take_snapshot(0)
    assert time.monotonic() - began_s == pytest.approx(close_guard.HOLD_S, abs=1)
