"""A host with a real guest, while its agent, keeper, store or storage server fails."""

import contextlib
import functools
import os
import signal
import socket
from pathlib import Path

import msgspec
import pytest
from host_rig import MEDIUM_LEASE, SHORT_LEASE, Host, World

from plasmacloud.base.hang_clock import is_stopped
from plasmacloud.client import SyncClient
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.model.records import (
    ALIVE,
    DEATHS,
    DEPARTURES,
    HOST_STOPPED,
    HOSTS,
    ConfirmedDeath,
    Departure,
    HostRecord,
    Phase,
    RunState,
    encode_record,
)
from support.store import PRODUCTION_TIMERS, ChainFire, Store
from support.wait import DEADLINE_S, wait_until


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

    wait_until(lambda: world.agent_pid() not in (0, agent), "there is another agent")
    world.wait_for_ticks()
    world.set_phase(Phase.STOPPING)  # obeyed by the new one
    assert world.wait_until(RunState.ENDED).pid == pid


def test_a_paused_vm_stays_paused_across_an_agent_crash_and_can_be_stopped(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    world.change_spec(paused=True)
    world.wait_until(RunState.PAUSED)
    assert world.status() == "paused"  # Unlike the report, this reply waits for the pending writes.
    agent, ticks = world.agent_pid(), world.pool.counter()
    os.kill(agent, signal.SIGKILL)
    wait_until(lambda: world.host.log.read_text().count("managing VMs") == 2, "there is another agent")
    assert (world.status(), world.pool.counter()) == ("paused", ticks)

    world.change_spec(paused=False)
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.change_spec(paused=True)
    world.wait_until(RunState.PAUSED)
    world.set_phase(Phase.STOPPING)
    ended = world.wait_until(RunState.ENDED)
    assert (ended.pid, ended.clean) == (pid, True)


def test_a_vm_that_should_be_paused_is_paused_right_after_its_start(world: World) -> None:
    world.launch(paused=True)
    report = world.wait_until(RunState.PAUSED)
    assert report.running_ns, "its host can tell that it has begun"
    world.set_phase(Phase.RUNNING)
    world.change_spec(paused=False)
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    world.wait_for_ticks()


@SHORT_LEASE
def test_killing_the_keeper_kills_its_guests_and_the_host_can_restart(world: World) -> None:
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    before = world.incarnation()
    world.host.process.kill()
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "QEMU is gone")

    world.host.process.start()
    wait_until(lambda: world.incarnation() not in ("", before), "the host has a new incarnation")
    world.launch()  # a new generation; the old one belongs to the old life
    world.wait_until(RunState.RUNNING)
    assert find_flaws(read_disk(world.pool.disk)) == ()


@pytest.mark.parametrize("store", [(ChainFire, 1)], ids=["chainfire"], indirect=True)
@MEDIUM_LEASE
def test_a_vm_pauses_during_a_store_outage_and_then_resumes(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    member = world.store.nodes[0].process
    member.signal(signal.SIGSTOP)
    wait_until(lambda: world.status() == "paused", "the guest is paused")
    ticks = world.pool.counter()

    member.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    log = read_disk(world.pool.disk)
    assert find_flaws(log) == ()
    assert {tick.boot for tick in log.ring} == {1}, "the guest was not restarted"
    assert log.ring[-1].counter > ticks


@pytest.mark.parametrize("store", [(ChainFire, 1)], ids=["chainfire"], indirect=True)
@MEDIUM_LEASE
def test_a_guest_in_a_switchover_is_frozen_during_a_store_outage_and_then_resumes(world: World) -> None:
    world.launch()
    qemu = world.wait_until(RunState.RUNNING).pid
    world.wait_for_ticks()
    departure = Departure(uuid=world.uuid, generation=0, host="h1")  # With it, the agent does not resume the guest.
    world.client.put(DEPARTURES + world.vm, encode_record(departure))
    world.set_phase(Phase.MIGRATING)
    capabilities = [{"capability": name, "state": True} for name in ("events", "return-path")]
    world.ask_qemu("migrate-set-capabilities", capabilities=capabilities)
    member = world.store.nodes[0].process
    with socket.create_server(("127.0.0.1", 0)) as target:  # It receives the state, and never confirms it.
        target.settimeout(DEADLINE_S)
        world.ask_qemu("migrate", uri=f"tcp:127.0.0.1:{target.getsockname()[1]}")
        with target.accept()[0] as stream:

            def is_in_switchover() -> bool:
                with contextlib.suppress(BlockingIOError):
                    while stream.recv(1 << 20, socket.MSG_DONTWAIT):
                        pass
                return world.status() == "finish-migrate"

            wait_until(is_in_switchover, "QEMU has stopped the guest for the switchover")
            member.signal(signal.SIGSTOP)
            wait_until(lambda: is_stopped(qemu), "QEMU is frozen")

    member.signal(signal.SIGCONT)
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == qemu


@pytest.mark.extended
@pytest.mark.parametrize(
    "store", [(functools.partial(ChainFire, timers=PRODUCTION_TIMERS), 3)], ids=["chainfire"], indirect=True
)
@MEDIUM_LEASE
def test_a_frozen_store_leader_pauses_no_guest(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.store.freeze(world.store.leader())
    world.wait_for_ticks(160)  # they take longer than the lease
    assert "lease may expire" not in world.host.log.read_text()


@SHORT_LEASE
def test_a_host_that_thaws_after_its_lease_expired_cannot_write_and_kills_its_guest(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    frozen = [world.host.process.pid, world.agent_pid(), report.pid]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: not world.incarnation(), "the lease has run out")
    world.pool.close(world.export_name())
    world.generation += 1  # elsewhere
    world.set_phase(Phase.STARTING, host="h2")
    disk = world.pool.disk.read_bytes()

    for pid in reversed(frozen):
        os.kill(pid, signal.SIGCONT)
    wait_until(lambda: not Path(f"/proc/{report.pid}").exists(), "the old copy is gone")
    assert world.pool.disk.read_bytes() == disk


def test_a_guest_survives_an_outage_of_its_pool_and_does_not_fill_the_log(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.pool.process.kill()
    world.wait_until(RunState.BLOCKED)
    world.wait_for_events("RESUME", 4)  # it is tried again and again
    assert world.host.log.read_text().count("guest: io-error") == 1
    world.pool.start()
    world.wait_for_ticks()
    wait_until(lambda: world.host.log.read_text().count("guest: running") == 2, "the log says that it runs")
    assert without_devices(world.wait_until(RunState.RUNNING)) == without_devices(report)
    assert find_flaws(read_disk(world.pool.disk)) == ()


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGHUP])
def test_a_stopping_host_waits_for_its_drain_and_gives_its_lease_back(world: World, signum: signal.Signals) -> None:
    world.launch()
    world.wait_for_ticks()
    world.host.process.signal(signum)
    wait_until(lambda: world.read(HOSTS + "h1", HostRecord).stopping, "the host announces its stop")
    world.wait_for_ticks()
    world.set_phase(Phase.STOPPING)
    assert world.wait_until(RunState.ENDED).status == "powered off"
    world.set_phase(Phase.RUNNING, host="h2")
    assert world.host.process.wait(DEADLINE_S) == 0
    assert world.incarnation() == "", "others need not wait for the lease to run out"


def test_a_stopping_host_that_no_controller_drains_shuts_its_guests_down(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.host.process.signal(signal.SIGTERM)
    assert world.host.process.wait(DEADLINE_S) == 0
    assert "cause=guest-shutdown" in world.host.log.read_text()
    report = world.report()
    assert (report.status, report.clean) in (("", False), (HOST_STOPPED, False)), "the VM must start again"


def test_another_host_of_the_same_name_is_refused_and_changes_nothing(world: World) -> None:
    record = world.read(HOSTS + "h1", HostRecord)
    other = Host(world.pool.disk.parent / "other", world.store, lease="3s")
    other.process.start()
    assert other.process.wait(DEADLINE_S) == 6
    assert "another live host has this name" in other.log.read_text()
    # The first host adds its links to the record shortly after its start.
    assert msgspec.structs.replace(world.read(HOSTS + "h1", HostRecord), links=record.links) == record


def test_a_second_keeper_is_refused(world: World) -> None:
    second = world.host.again()
    second.start()
    assert second.wait(DEADLINE_S) == 6
    assert "is in use by a running host" in second.log_path.read_text()


@MEDIUM_LEASE
def test_a_vm_whose_disk_hangs_with_the_store_is_paused_and_not_killed(world: World) -> None:
    """This imitates an isolated host. QEMU's reply waits for the disk, but its STOP event arrives immediately."""
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    member = world.store.nodes[0].process
    for process in (world.pool.process, member):
        process.signal(signal.SIGSTOP)
    wait_until(lambda: "guest: paused" in world.host.log.read_text(), "the guest is paused")
    wait_until(lambda: "lost its lease" in world.host.log.read_text(), "the lease is over")

    for process in (world.pool.process, member):
        process.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    log = read_disk(world.pool.disk)
    assert find_flaws(log) == ()
    assert {tick.boot for tick in log.ring} == {1}, "the guest was not restarted"


@SHORT_LEASE
def test_the_agent_pauses_the_guests_of_a_keeper_that_hangs(world: World) -> None:
    world.launch()
    report = world.wait_until(RunState.RUNNING)
    world.host.process.signal(signal.SIGSTOP)
    # The agent needs the monitor that `status` would occupy.
    wait_until(lambda: "the keeper is not responding" in world.host.log.read_text(), "the agent notices the hang")
    wait_until(lambda: world.status() == "paused", "the guest is paused")
    world.host.process.signal(signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid


def test_a_keeper_whose_loop_hangs_stops_renewing_its_lease(store: Store) -> None:
    holder = LeaseHolder("h1", "life", "", StoreConfig(endpoints=tuple(store.endpoints)), 2)
    holder.start()
    with SyncClient(store.endpoints) as client:
        wait_until(lambda: holder.held and client.get(ALIVE + "h1").count, "the lease is held while the keeper polls")
        wait_until(lambda: client.get(ALIVE + "h1").count == 0, "the lease expires once the keeper stops polling")
        wait_until(lambda: holder.held and client.get(ALIVE + "h1").count, "the lease returns when polling resumes")
    holder.give_back()
    wait_until(lambda: holder.gone, "the thread has ended")


def test_acquiring_a_lease_clears_a_confirmed_death(store: Store) -> None:
    with SyncClient(store.endpoints) as client:
        said = ConfirmedDeath(operator="ann", reason="no power")
        client.put(DEATHS + "h1", encode_record(said))
        holder = LeaseHolder("h1", "life", "", StoreConfig(endpoints=tuple(store.endpoints)), 30)
        holder.start()
        wait_until(lambda: holder.held, "the lease is held")
        assert (client.get(ALIVE + "h1").count, client.get(DEATHS + "h1").count) == (1, 0)
        holder.give_back()
        wait_until(lambda: holder.gone, "the thread has ended")
