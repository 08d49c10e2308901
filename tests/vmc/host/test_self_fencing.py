"""A guest executes only while its host can prove, by a lease or by grants, that no successor runs."""

import asyncio
import contextlib
import signal
from unittest import mock

import pytest
from msgspec.structs import replace
from virtual_host import OWNER, SPEC, TTL_S, UUID, VirtualHost

from plasmacloud.vmc.host.agent import migration_target
from plasmacloud.vmc.host.agent.disk_failover import DiskFollower
from plasmacloud.vmc.host.agent.keeper_client import KeeperRefused
from plasmacloud.vmc.host.protocol import Confirm, End, Pause, Resume, SetLease
from plasmacloud.vmc.model.grants import GRANT_S
from plasmacloud.vmc.model.records import ALIVE, COPIES, EXPORTS, OWNERS, REPORTS, SERVERS, VMS, HostLease, Phase
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from support.virtual_time import in_virtual_time


async def lose_store(host):
    """Return at the moment when the store expires the host's lease."""
    host.client.is_reachable = False
    while host.client.keys(ALIVE):
        await asyncio.sleep(0.02)


async def regain_store(host):
    host.client.is_reachable = True
    await asyncio.sleep(1)
    assert host.keeper.view.may_run


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("granting", ["", "a", "ab"])
@in_virtual_time
async def test_a_guest_outlasts_the_lease_only_with_grants_from_all_its_servers(tmp_path, granting, hangs):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.use_grants()
        host.qemu.hangs, host.granting = hangs, set(granting)
        await lose_store(host)
        assert host.qemu.executes == (granting == "ab")


@pytest.mark.parametrize("hangs", [False, True])
@in_virtual_time
async def test_a_grant_counts_from_its_request_however_late_the_reply_is(tmp_path, hangs):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.use_grants()
        await lose_store(host)
        host.qemu.hangs, host.grant_delay_s = hangs, 1.9
        await asyncio.sleep(1.5)
        host.granting.remove("b")
        assert host.qemu.executes
        await asyncio.sleep(GRANT_S)
        assert (host.qemu.executes, host.qemu.resumptions) == (False, 1)


@in_virtual_time
async def test_a_revoked_lease_pauses_the_guest_before_its_ttl_is_over(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        host.client.expire_leases()
        await asyncio.sleep(TTL_S / 3)
        assert (host.qemu.executes, host.qemu.resumptions) == (False, 1)


@pytest.mark.parametrize("hangs", [False, True])
@in_virtual_time
async def test_a_guest_that_another_program_resumes_without_a_lease_is_stopped_again(tmp_path, hangs):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        host.qemu.hangs = hangs
        await lose_store(host)
        host.qemu.signal(signal.SIGCONT)
        host.qemu.set_resumed(True)
        await asyncio.sleep(0.2)
        assert not host.qemu.executes


def begin_switchover(qemu):
    qemu.send({"event": "MIGRATION", "data": {"status": "active"}})
    qemu.set_resumed(False)


@pytest.mark.parametrize("outcome", ["pending", "completed"])
@pytest.mark.parametrize("granting", ["", "ab"])
@in_virtual_time
async def test_a_guest_in_a_switchover_needs_a_lease_or_grants_because_it_may_resume(tmp_path, granting, outcome):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.use_grants()
        begin_switchover(host.qemu)
        if outcome == "completed":
            host.qemu.send({"event": "MIGRATION", "data": {"status": outcome}})
        host.qemu.hangs, host.granting = True, set(granting)
        await lose_store(host)
        assert host.qemu.is_frozen == (outcome == "pending" and not granting)


@pytest.mark.parametrize("by_keeper", [False, True])
@in_virtual_time
async def test_a_guest_that_was_resumed_during_its_migration_is_frozen_in_the_switchover(tmp_path, by_keeper):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        host.qemu.send({"event": "MIGRATION", "data": {"status": "active"}})
        await host.request(Pause)
        await asyncio.sleep(0.2)
        host.qemu.send({"id": "query-status", "return": {"status": "paused"}})
        await asyncio.sleep(0.2)
        assert host.handover_state() is not None
        if by_keeper:
            await host.request(Resume, epoch=1)
            await asyncio.sleep(0.2)
        host.qemu.set_resumed(True)
        host.qemu.set_resumed(False)
        host.qemu.hangs = True
        await asyncio.sleep(0.2)
        assert host.handover_state() is None, "the handover's guard could only kill it"
        await lose_store(host)
        assert host.qemu.is_frozen


@in_virtual_time
async def test_a_thawed_guest_that_is_still_in_its_switchover_is_frozen_again(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        begin_switchover(host.qemu)
        host.qemu.hangs = True
        await lose_store(host)
        await regain_store(host)
        await host.request(Confirm, epoch=host.keeper.view.epoch)
        assert not host.qemu.is_frozen
        await lose_store(host)
        assert host.qemu.is_frozen


@in_virtual_time
async def test_a_thawed_guest_that_still_ignores_its_pause_is_frozen_again(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        host.qemu.hangs = True
        await lose_store(host)
        await regain_store(host)
        await host.request(Confirm, epoch=host.keeper.view.epoch)
        assert host.qemu.executes
        await lose_store(host)
        assert not host.qemu.executes


@in_virtual_time
async def test_a_guest_that_has_not_confirmed_its_resumption_is_frozen_with_the_lease(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.request(Pause)
        host.qemu.hangs = True
        await host.request(Resume, epoch=1)
        await lose_store(host)
        assert host.qemu.is_frozen


@pytest.mark.parametrize("has_new_lease", [False, True])
@in_virtual_time
async def test_nothing_that_was_decided_under_a_lost_lease_lets_a_guest_run(tmp_path, has_new_lease):
    async with VirtualHost(tmp_path) as host:
        host.qemu.hangs = True  # QEMU is slow to start.
        await host.start_guest()
        await lose_store(host)
        if has_new_lease:
            await regain_store(host)
        host.qemu.hangs = False
        for kind in (Resume, Confirm):
            with pytest.raises(KeeperRefused, match=r"no lease|from epoch 1"):
                await host.request(kind, epoch=1)
        with pytest.raises(KeeperRefused, match=r"no lease|from epoch 1"):
            await host.start_guest(vm="other", epoch=1)
        await asyncio.sleep(0.5)
        assert not host.qemu.resumptions


@in_virtual_time
async def test_requests_for_an_earlier_or_ended_generation_are_refused(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        with pytest.raises(KeeperRefused, match="is not on this host"):
            await host.request(End, generation=1)
        await host.request(End, if_silent=True)
        assert host.qemu.executes
        await host.request(End)
        for generation in (1, 2):
            with pytest.raises(KeeperRefused, match="only a newer one"):
                await host.start_guest(generation=generation)


@pytest.mark.parametrize(
    "change", [{}, {"host": "h2"}, {"incarnation": "next"}, {"uuid": "other"}, {"generation": 3}], ids=str
)
@in_virtual_time
async def test_a_new_lease_replaces_the_grants_only_if_the_guest_is_still_the_owner(tmp_path, change):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.start_lease_support()
        await asyncio.sleep(1)
        await host.use_grants()
        await lose_store(host)
        host.client.stall_watches()
        host.client.edit(OWNERS + "web", **change)
        host.granting.clear()
        await regain_store(host)
        assert (host.handover_state() is None) == bool(change), "the next keeper would not know of the grants"
        await asyncio.sleep(GRANT_S - 1)
        assert host.qemu.executes == (not change)


@pytest.mark.parametrize(
    ("prefix", "change"),
    [(VMS, {}), (VMS, {"paused": True}), (OWNERS, {"phase": "migrating"}), (EXPORTS, {"moving": True})],
)
@in_virtual_time
async def test_late_grants_resume_a_guest_only_if_nothing_else_keeps_it_paused(tmp_path, prefix, change):
    records = {f"{SERVERS}p/{name}": DiskServer(name=name, pool="p", address=name) for name in "ab"}
    records[COPIES + SPEC.disk] = Copies(vm="web", uuid=UUID, pool="p", epoch=1, server="a", replica="b", in_sync=True)
    async with VirtualHost(tmp_path, records) as host:
        host.client.edit(prefix + "web", **change)
        await host.start_guest()
        await host.start_lease_support()
        await asyncio.sleep(0.3)
        host.granting.clear()
        await lose_store(host)
        host.granting.update("ab")
        await asyncio.sleep(1)
        assert host.qemu.executes == (not change)


def outdate_mirror(host, before_its_check):
    """Call a function just before the agent's first read of the owner, and hide the effect from all mirrors."""

    def before_request(txn):
        if txn.read_only and txn.success[0].key == (OWNERS + "web").encode():
            host.client.before_request = lambda _: None
            host.client.stall_watches()
            before_its_check()

    host.client.before_request = before_request


def fake_migration(host, status):
    replies = {"query-status": {"status": "inmigrate"}, "query-migrate": {"status": status}}
    monitor = mock.Mock(execute=mock.AsyncMock(side_effect=replies.get))
    host.enter_context(mock.patch.object(migration_target, "connect", return_value=contextlib.nullcontext(monitor)))
    return host.enter_context(mock.patch.object(DiskFollower, "connect"))


@pytest.mark.parametrize("failover", ["never", "before the check", "during the check"])
@pytest.mark.parametrize("step", ["start", "resume", "take over"])
@in_virtual_time
async def test_an_agent_with_an_outdated_mirror_does_not_run_a_guest_that_has_failed_over(tmp_path, step, failover):
    async with VirtualHost(tmp_path, {OWNERS + "web": replace(OWNER, phase=Phase.STARTING)}) as host:
        client = host.client
        if step != "start":
            await host.start_guest(arrives=step == "take over")
            await host.request(Pause)
        fake_migration(host, "completed")
        await asyncio.sleep(1)

        def fail_over():
            client.edit(OWNERS + "web", host="h2", generation=3)

        def delay_reply_until_next_lease():
            delays = iter([2.0])
            client.reply_delay_s = lambda _: next(delays, 0.05)
            client.expire_leases()
            asyncio.get_running_loop().call_soon(fail_over)

        if failover != "never":
            outdate_mirror(host, fail_over if failover == "before the check" else delay_reply_until_next_lease)
        client.reply_delay_s = lambda _: 0.05  # The agent repeats its check without a pause.
        before = host.qemu.resumptions
        await host.start_guest_loop()
        await asyncio.sleep(2.8)
        assert host.qemu.resumptions - before == (failover == "never")


@pytest.mark.parametrize("status", ["active", "failed", None])
@in_virtual_time
async def test_a_target_without_all_of_the_memory_is_killed_before_it_gets_its_disk(tmp_path, status, monkeypatch):
    monkeypatch.setattr(migration_target, "_POLL_S", 1.0)
    async with VirtualHost(tmp_path, {OWNERS + "web": replace(OWNER, phase=Phase.STARTING)}) as host:
        connect_disk = fake_migration(host, status)
        await host.start_guest(arrives=True)
        await host.start_guest_loop()
        await asyncio.sleep(7)
        assert (connect_disk.called, host.qemu.resumptions, host.qemu.returncode) == (False, 0, -signal.SIGKILL)


@pytest.mark.parametrize("is_outdated", [False, True])
@in_virtual_time
async def test_an_agent_kills_a_guest_only_on_a_current_owner_record(tmp_path, is_outdated):
    async with VirtualHost(tmp_path, {OWNERS + "web": replace(OWNER, host="h2", generation=1)}) as host:
        await host.start_guest()
        host.client.reply_delay_s = lambda _: 0.05
        if is_outdated:
            outdate_mirror(host, lambda: host.client.write(OWNERS + "web", OWNER))
        await host.start_guest_loop()
        await asyncio.sleep(1)
        assert host.qemu.executes == is_outdated


@in_virtual_time
async def test_a_former_owner_cannot_overwrite_the_report_of_its_successor(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.start_guest_loop()
        await asyncio.sleep(1)
        host.client.stall_watches()
        host.client.reply_delay_s = lambda _: 0.05
        host.client.edit(OWNERS + "web", host="h2", generation=3)
        host.client.edit(REPORTS + "web", host="h2", generation=3)
        await host.request(End)
        assert host.client.read(REPORTS + "web")["host"] == "h2"


@pytest.mark.parametrize("moment", ["first claim", "change of the TTL"])
@in_virtual_time
async def test_a_keeper_never_takes_its_key_from_another_host_of_the_same_name(tmp_path, moment):
    host, other = VirtualHost(tmp_path), HostLease(incarnation="other")

    def take_key(txn):
        if not txn.read_only:
            host.client.write(ALIVE + "h1", other)

    if moment == "first claim":
        host.client.before_request = take_key
    async with host:
        host.client.before_request = take_key
        if moment == "change of the TTL":
            await host.keeper.request(SetLease, ttl_s=10)
        await asyncio.sleep(2)
        assert (host.client.read(ALIVE + "h1", HostLease), host.keeper.view.may_run) == (other, False)


@in_virtual_time
async def test_a_guest_stops_in_time_if_the_store_is_lost_while_the_lease_is_shortened(tmp_path):
    async with VirtualHost(tmp_path) as host:
        await host.start_guest()
        await host.keeper.request(SetLease, ttl_s=30)
        await asyncio.sleep(1)
        host.client.before_request = lambda txn: setattr(host.client, "is_reachable", txn.read_only)
        await host.keeper.request(SetLease, ttl_s=TTL_S)
        await asyncio.sleep(1)
        assert (host.client.is_reachable, host.qemu.executes) == (False, True)
        host.qemu.hangs = True
        await lose_store(host)
        assert not host.qemu.executes
