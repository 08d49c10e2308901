"""A new keeper version takes over the process while a guest runs, with a failure at each step."""

import os
import signal
from pathlib import Path

import pytest
from host_rig import MEDIUM_LEASE, World

from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.keeper.handover import REPLACES
from plasmacloud.vmc.host.keeper.handover_guard import has_stopped
from plasmacloud.vmc.model.records import Phase, RunState
from support.wait import DEADLINE_S, wait_until

pytestmark = pytest.mark.real_starts

TAKEN_OVER = "the new keeper version has taken over"


def begin(world: World) -> int:
    """A guest runs, and the keeper hears of another version. Returns QEMU's PID."""
    world.launch()
    pid = world.wait_until(RunState.RUNNING).pid
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    world.host.process.signal(REPLACES)
    return pid


def command_of(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return []


def wait_for_the_next_program(world: World) -> int:
    """Wait until the keeper has executed the new version, and return its PID."""
    pid = world.host.process.pid
    wait_until(lambda: b"take-over" in command_of(pid), "the process runs another program")
    return pid


@pytest.mark.extended
@MEDIUM_LEASE
def test_guests_keep_running_through_a_keeper_upgrade(world: World) -> None:
    pid, life = begin(world), world.incarnation()
    wait_until(lambda: TAKEN_OVER in world.host.log.read_text(), "it has taken over")
    world.wait_for_ticks()
    world.host.process.signal(REPLACES)
    wait_until(lambda: world.host.log.read_text().count(TAKEN_OVER) == 2, "and another one")
    wait_until(world.agent_pid, "there is an agent")
    world.wait_for_ticks(160)  # they take longer than the lease
    assert world.wait_until(RunState.RUNNING).pid == pid
    assert world.incarnation() == life
    log = read_disk(world.pool.disk)
    assert find_flaws(log) == ()
    assert {tick.boot for tick in log.ring} == {1}

    os.kill(pid, signal.SIGKILL)
    assert world.wait_until(RunState.ENDED).status == "signal 9", "it is still a child of the keeper"
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.host.process.signal(signal.SIGTERM)
    world.set_phase(Phase.RUNNING, host="h2")
    assert world.host.process.wait(DEADLINE_S) == 0


@pytest.mark.parametrize("lease", ["16s"])
def test_guests_are_paused_before_the_lease_expires_if_the_new_keeper_hangs(world: World) -> None:
    """The lease is long enough for a busy machine to observe the pause before the lease expires."""
    pid = begin(world)
    keeper = wait_for_the_next_program(world)
    os.kill(keeper, signal.SIGSTOP)
    wait_until(lambda: world.status() == "paused", "the guest is paused")
    assert world.incarnation(), "the lease has not run out yet"
    os.kill(keeper, signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == pid


@MEDIUM_LEASE
def test_killing_the_keeper_during_a_handover_kills_its_guests_and_it_can_restart(world: World) -> None:
    pid = begin(world)
    os.kill(wait_for_the_next_program(world), signal.SIGKILL)
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "QEMU is gone")
    world.host.process.kill()
    world.host.process.start()
    wait_until(lambda: "managing VMs" in world.host.log.read_text().rpartition("consoles=")[2], "the host is back")


def test_a_version_that_cannot_take_over_changes_nothing(world: World) -> None:
    pid = begin(world)

    def trial() -> int:
        keeper = world.host.process.pid
        children = Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split()
        return next((int(child) for child in children if b"--trial" in command_of(int(child))), 0)

    os.kill(wait_until(trial, "the trial process runs"), signal.SIGKILL)
    wait_until(lambda: "keeper handover failed" in world.host.log.read_text(), "the old keeper continues")
    world.wait_for_ticks()
    assert b"run" in command_of(world.host.process.pid)
    assert world.wait_until(RunState.RUNNING).pid == pid


def test_a_guest_counts_as_paused_if_its_last_event_is_stop() -> None:
    stop, resume = b'{"event": "STOP"}\r\n', b'{"event": "RESUME"}\r\n'
    assert has_stopped(stop)
    assert has_stopped(resume + stop)
    assert not has_stopped(b"")
    assert not has_stopped(stop + resume)
