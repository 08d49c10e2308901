"""No backoff of QEMU's, TCP's or our own outlasts an outage: disks of guests, and replication between sites."""

import asyncio
import os
import socket
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from plasmacloud.vmc.host.agent.disk_failover import DiskFollower
from plasmacloud.vmc.host.progress import watch
from plasmacloud.vmc.host.progress.disk_sockets import DiskSocket, DiskSockets
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.nbd_connection import nbd_node
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.sites import coordinator, follower
from plasmacloud.vmc.sites.records import SiteError, SiteReport, StandbyProgress
from plasmacloud.vmc.storage.builtin.engine import closed_exports
from plasmacloud.vmc.storage.builtin.engine.export import DiskExport
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.virtual_time import in_virtual_time, running

EXPORT = Export(uuid="u", generation=1, name="web-u.g1", address="127.0.0.1:10809")
ROOT_DISK, DATA_DISK = DiskSocket(1, 0, 0, False), DiskSocket(2, 0, 0, False)


def guest_in(state: GuestState) -> GuestView:
    return GuestView(vm="web", uuid="u", generation=1, state=state, pid=1, started_ns=1, running_ns=1)


def closed(monkeypatch, *, reopens):
    """Return the closed exports of two VMs, and the list of pauses that make up the time."""
    pauses, exports = [], closed_exports.ClosedExports()
    monkeypatch.setattr(closed_exports, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))
    group = SimpleNamespace(volumes={"": Mock(size_bytes=1 << 42), "data": Mock(size_bytes=4096)})
    for vm in ("web", "db"):
        exports.note([DiskExport(f"{vm}.g1", group, guest=vm)], reopens=reopens)
    return exports, pauses


@pytest.mark.parametrize(
    ("name", "reopens", "opens_after_s", "expected", "waited_s"),
    [
        ("web.g1", True, 0.3, "open", 0.3),
        ("web.g1.data", True, 1.2, "open", 1.2),
        ("web.g1", True, 99, None, 5),
        ("web.g2", True, 0.3, None, 0),
        ("web.g1", False, 0.3, None, 0),
    ],
)
def test_a_handshake_waits_only_for_an_export_that_is_expected_back(
    monkeypatch, name, reopens, opens_after_s, expected, waited_s
):
    exports, pauses = closed(monkeypatch, reopens=reopens)
    assert exports.wait_for(name, lambda: "open" if sum(pauses) >= opens_after_s else None) == expected
    assert sum(pauses) == pytest.approx(waited_s, abs=0.03)


def test_only_its_own_guest_gets_a_moved_volume_with_its_true_size_for_a_minute(monkeypatch):
    exports, pauses = closed(monkeypatch, reopens=False)
    assert [exports.moved_size("web.g1", guest) for guest in ("web", "db", None)] == [1 << 42, None, None]
    assert exports.moved_size("web.g1.data", "web") == 4096
    pauses.append(60)
    assert exports.moved_size("web.g1", "web") is None


def test_a_disk_connection_checks_its_server_every_five_seconds_and_outlasts_ten_minutes():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        DiskSockets().read([os.getpid()], [server.getsockname()[1]])
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        assert [client.getsockopt(socket.IPPROTO_TCP, option) for option in options] == [5, 5, 127]


@pytest.mark.parametrize(
    ("state", "left", "reconnections"),
    [
        (GuestState.BLOCKED, {ROOT_DISK}, 1),
        (GuestState.BLOCKED, {ROOT_DISK, DATA_DISK}, 0),  # Its disk is full, or has a bad block.
        (GuestState.RUNNING, {ROOT_DISK}, 0),  # A disk was unplugged.
    ],
)
def test_a_guest_that_waits_for_a_lost_connection_is_reconnected_once_its_storage_works(
    monkeypatch, state, left, reconnections
):
    progress = watch.ProgressWatch(PoolTls(), asyncio.Event())
    progress.reconnect = reconnect = Mock()

    def observe(state, sockets, *, works):
        monkeypatch.setattr(DiskSockets, "read", lambda *_: {1: frozenset(sockets)})
        monkeypatch.setattr(watch, "storage_works", AsyncMock(return_value=works))
        asyncio.run(progress.observe([watch.RunningGuest(guest_in(state), EXPORT, (), None)]))

    observe(GuestState.RUNNING, {ROOT_DISK, DATA_DISK}, works=True)
    observe(state, left, works=False)
    assert not reconnect.called
    for _ in range(2):
        observe(state, left, works=True)
    assert reconnect.call_count == reconnections


def test_a_renewal_gives_the_guest_new_block_nodes_for_the_same_export(monkeypatch):
    guest = guest_in(GuestState.BLOCKED)
    disks = DiskFollower(AsyncMock(guests={"web": guest}), lambda _: __file__, Mock(), Mock(), Mock())
    monkeypatch.setattr("plasmacloud.vmc.host.agent.disk_failover.connect", lambda _: AsyncMock())
    monkeypatch.setattr(disks, "connect", connect := AsyncMock())

    def node_after_following():
        asyncio.run(disks.follow(guest, EXPORT))
        assert not disks.is_behind(guest, EXPORT)
        return nbd_node(connect.call_args.args[2], SimpleNamespace(volume="", read_only=False))["node-name"]

    before = node_after_following()
    disks.renew(guest)
    assert disks.is_behind(guest, EXPORT)
    assert before != node_after_following() == node_after_following()


def test_the_agent_reconnects_to_a_server_that_returns_when_the_keeper_has_counted_the_change(monkeypatch):
    guest = guest_in(GuestState.BLOCKED)
    keeper = AsyncMock(guests={"web": guest})
    disks = DiskFollower(keeper, lambda _: __file__, Mock(), Mock(), Mock())
    monkeypatch.setattr("plasmacloud.vmc.host.agent.disk_failover.connect", lambda _: AsyncMock())
    monkeypatch.setattr(disks, "connect", connect := AsyncMock())
    asyncio.run(disks.follow(guest, EXPORT))
    guest = keeper.guests["web"] = replace(guest, server_changes=1)
    asyncio.run(disks.disconnect_disk(guest, replace(EXPORT, address="127.0.0.1:10810")))
    assert disks.is_behind(guest, EXPORT)
    asyncio.run(disks.follow(guest, EXPORT))
    assert not disks.is_behind(guest, EXPORT)
    assert connect.call_args.args[2] == EXPORT


@in_virtual_time
async def test_followers_leave_their_backoff_when_the_other_site_answers_again(monkeypatch):
    site, peer = follower.Site(Mock(), None, Mock()), AsyncMock()
    polling = coordinator.Coordinator(site, Mock(view={}), 1, coordinator.Observations())
    monkeypatch.setattr(coordinator, "is_silent", AsyncMock(return_value=False))
    monkeypatch.setattr(follower._Follower, "_connect", connect := AsyncMock(side_effect=SiteError("no answer")))
    peer.request.side_effect = [SiteError("no answer"), SiteReport(), SiteReport()]
    async with running(follower.follow(site, "u", StandbyProgress())):
        await asyncio.sleep(25)  # The next attempt is due after 32.6 s.
        attempts = []
        for _ in range(3):
            before = connect.call_count
            await polling._ask(peer)
            await asyncio.sleep(0.1)
            attempts.append(connect.call_count - before)
    assert attempts == [0, 1, 0]
