"""A host with a real guest: whatever dies beside it, the guest ticks on, or its successor may begin."""

import os
import signal
from pathlib import Path

import msgspec
import pytest
from host_rig import ChainFire, Etcd, Host, Store, World, eventually

from plasmacloud.client import SyncClient
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.model.records import (
    ALIVE,
    DEATHS,
    HOSTS,
    ConfirmedDeath,
    HostRecord,
    Phase,
    RunState,
    encode_record,
)


def without_devices(report):
    """The sizes of a guest's disks are reported a moment after the guest runs."""
    return msgspec.structs.replace(report, plugged=None)


def test_a_vm_runs_is_reported_and_stopped(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    assert report.started_ns < report.running_ns
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()

    world.set_phase(Phase.STOPPING)
    ended = world.wait_until(RunState.ENDED)
    assert (ended.status, ended.clean) == ("powered off", True)
    assert find_flaws(read_disk(world.pool.disk)) == ()


def test_a_killed_agent_finds_the_vm_again(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    agent = world.agent_pid()
    os.kill(agent, signal.SIGKILL)

    eventually("there is another agent", lambda: world.agent_pid() not in (0, agent))
    world.wait_for_ticks()
    world.set_phase(Phase.STOPPING)  # obeyed by the new one
    assert world.wait_until(RunState.ENDED).pid == pid


def test_a_paused_vm_stands_still_whatever_becomes_of_the_agent_and_can_be_stopped(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    world.change_spec(paused=True)
    world.wait_until(RunState.PAUSED)
    agent, ticks = world.agent_pid(), world.pool.counter()
    os.kill(agent, signal.SIGKILL)
    eventually("there is another agent", lambda: world.host.log.read_text().count("managing VMs") == 2)
    assert (world.status(), world.pool.counter()) == ("paused", ticks)

    world.change_spec(paused=False)
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.change_spec(paused=True)
    world.wait_until(RunState.PAUSED)
    world.set_phase(Phase.STOPPING)
    ended = world.wait_until(RunState.ENDED)
    assert (ended.pid, ended.clean) == (pid, True)


def test_a_paused_vm_that_starts_anew_is_paused_as_soon_as_it_runs(world: World) -> None:
    world.launch(paused=True)
    report = world.wait_until(RunState.PAUSED)
    assert report.running_ns, "its host can tell that it has begun"
    world.set_phase(Phase.RUNNING)
    world.change_spec(paused=False)
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    world.wait_for_ticks()


def test_a_killed_keeper_takes_its_guests_along_and_the_host_comes_back(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    before = world.incarnation()
    world.host.process.kill()
    eventually("QEMU is gone", lambda: not Path(f"/proc/{pid}").exists())

    world.host.process.start()
    eventually("the host has a new life", lambda: world.incarnation() not in ("", before))
    world.launch()  # a new generation; the old one belongs to the old life
    world.wait_until(RunState.RUNNING)
    assert find_flaws(read_disk(world.pool.disk)) == ()


@pytest.mark.parametrize("store", [(Etcd, 1), (ChainFire, 1)], indirect=True)
def test_without_the_store_a_vm_is_paused_and_goes_on_where_it_was(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    (member,) = world.store.members
    member.signal(signal.SIGSTOP)
    eventually("the guest stands still", lambda: world.status() == "paused")
    ticks = world.pool.counter()

    member.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    log = read_disk(world.pool.disk)
    assert find_flaws(log) == ()
    assert {tick.boot for tick in log.ring} == {1}, "nobody was rebooted"
    assert log.ring[-1].counter > ticks


@pytest.mark.extended
@pytest.mark.parametrize("store", [(ChainFire, 3)], indirect=True)
def test_a_frozen_leader_of_the_store_pauses_nobody(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    leader = next(
        member
        for member, endpoint in zip(world.store.members, world.store.endpoints, strict=True)
        if (status := world.client.status(endpoint)).leader == status.header.member_id
    )
    leader.signal(signal.SIGSTOP)
    world.wait_for_ticks(100)  # they take longer than the lease
    assert "lease may expire" not in world.host.log.read_text()


def test_a_host_that_thaws_after_its_lease_cannot_write_and_ends_its_copy(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    frozen = [world.host.process.pid, world.agent_pid(), report.pid]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    eventually("the lease has run out", lambda: not world.incarnation())
    world.pool.close(world.export_name())
    world.generation += 1  # elsewhere
    world.set_phase(Phase.STARTING, host="h2")
    disk = world.pool.disk.read_bytes()

    for pid in reversed(frozen):
        os.kill(pid, signal.SIGCONT)
    eventually("the old copy is gone", lambda: not Path(f"/proc/{report.pid}").exists())
    assert world.pool.disk.read_bytes() == disk


def test_a_vm_survives_a_restart_of_the_pool(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.pool.process.kill()
    world.pool.start()
    world.wait_for_ticks()
    assert without_devices(world.report()) == without_devices(report)
    assert find_flaws(read_disk(world.pool.disk)) == ()


def test_a_guest_whose_disk_stays_away_does_not_fill_the_log(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.pool.process.kill()
    world.wait_until(RunState.BLOCKED)
    world.wait_for_events("RESUME", 4)  # it is tried again and again
    assert world.host.log.read_text().count("guest: io-error") == 1
    world.pool.start()
    world.wait_for_ticks()
    eventually("the log says that it runs", lambda: world.host.log.read_text().count("guest: running") == 2)
    assert without_devices(world.report()) == without_devices(report)


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGHUP])
def test_a_stopped_host_powers_its_guests_down_and_gives_its_lease_back(world: World, signum: signal.Signals) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.host.process.signal(signum)
    assert world.host.process.wait(20.0) == 0
    assert not Path(f"/proc/{report.pid}").exists()
    assert world.incarnation() == "", "others need not wait for the lease to run out"
    assert without_devices(world.report()) == without_devices(report), (
        "that the host stops is no reason for the VM to stop for good"
    )


def test_another_host_of_the_same_name_is_refused_and_changes_nothing(world: World) -> None:
    record = world.read(HOSTS + "h1", HostRecord)
    other = Host(world.pool.disk.parent / "other", world.store)
    other.process.start()
    assert other.process.wait(30.0) == 6
    assert "another live host has this name" in other.log.read_text()
    assert world.read(HOSTS + "h1", HostRecord) == record


def test_a_second_keeper_is_refused(world: World) -> None:
    second = world.host.again()
    second.start()
    assert second.wait(20.0) == 6
    assert "is in use by a running host" in second.log_path.read_text()


def test_a_vm_whose_disk_hangs_with_the_store_is_paused_and_not_killed(world: World) -> None:
    """As on a host that is cut off from everything. QEMU answers only when the disk does; its event comes at once."""
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    (member,) = world.store.members
    for process in (world.pool.process, member):
        process.signal(signal.SIGSTOP)
    eventually("the guest stands still", lambda: "guest: paused" in world.host.log.read_text())
    eventually("the lease is over", lambda: "lost its lease" in world.host.log.read_text())

    for process in (world.pool.process, member):
        process.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    log = read_disk(world.pool.disk)
    assert find_flaws(log) == ()
    assert {tick.boot for tick in log.ring} == {1}, "nobody was rebooted"


def test_the_agent_pauses_the_guests_of_a_keeper_that_hangs(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.host.process.signal(signal.SIGSTOP)
    eventually("the guest stands still", lambda: world.status() == "paused")
    world.host.process.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid


def test_a_keeper_whose_loop_stands_still_gives_the_lease_up(store: Store) -> None:
    holder = LeaseHolder("h1", "life", "", StoreConfig(endpoints=tuple(store.endpoints)), 2)
    holder.start()
    with SyncClient(store.endpoints) as client:
        eventually("the lease is held", lambda: holder.held)  # asked for again and again
        assert client.get(ALIVE + "h1").count == 1
        eventually("nobody asks, and it is gone", lambda: client.get(ALIVE + "h1").count == 0)
        eventually("the loop turns again, and it is back", lambda: holder.held and client.get(ALIVE + "h1").count)
    holder.give_back()
    eventually("the thread has ended", lambda: holder.gone)


def test_a_host_that_takes_a_lease_is_not_dead_whatever_was_said(store: Store) -> None:
    with SyncClient(store.endpoints) as client:
        said = ConfirmedDeath(operator="ann", reason="no power")
        client.put(DEATHS + "h1", encode_record(said))
        holder = LeaseHolder("h1", "life", "", StoreConfig(endpoints=tuple(store.endpoints)), 2)
        holder.start()
        eventually("the lease is held", lambda: holder.held)
        assert (client.get(ALIVE + "h1").count, client.get(DEATHS + "h1").count) == (1, 0)
        holder.give_back()
        eventually("the thread has ended", lambda: holder.gone)
