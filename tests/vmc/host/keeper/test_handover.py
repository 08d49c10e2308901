"""A new keeper version takes over the process while a guest runs, with a failure at each step."""

import math
import os
import signal
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from host_rig import MEDIUM_LEASE, World, children

from plasmacloud.base.hang_clock import is_stopped
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper.handover import REPLACES, Handover, HandoverState
from plasmacloud.vmc.host.keeper.handover_guard import has_stopped
from plasmacloud.vmc.host.keeper.last_run import LastRun
from plasmacloud.vmc.host.keeper.lease_guard import HeldLease
from plasmacloud.vmc.model.records import Phase, RunState
from support.wait import DEADLINE_S, wait_until

pytestmark = pytest.mark.real_starts

TAKEN_OVER = "the new keeper version has taken over"


@pytest.fixture(autouse=True)
def stop_next_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that makes the next keeper, or its trial run, stop itself as soon as Python has started.

    A signal from the test could arrive after the handover is over.
    """
    (directory := tmp_path / "startup").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)

    def arrange(*, trial: bool) -> None:
        (directory / "sitecustomize.py").write_text(
            "import signal, sys\n"
            f"if 'take-over' in sys.orig_argv and ('--trial' in sys.orig_argv) == {trial}:\n"
            "    signal.raise_signal(signal.SIGSTOP)\n"
        )

    return arrange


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
    """Wait until the keeper has executed the new version and stopped itself, and return its PID."""
    pid = world.host.process.pid
    wait_until(lambda: b"take-over" in command_of(pid) and is_stopped(pid), "the process runs another program")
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
def test_guests_are_paused_before_the_lease_expires_if_the_new_keeper_hangs(world: World, stop_next_version) -> None:
    """The lease is long enough for a busy machine to observe the pause before the lease expires."""
    stop_next_version(trial=False)
    pid = begin(world)
    keeper = wait_for_the_next_program(world)
    wait_until(lambda: world.status() == "paused", "the guest is paused")
    assert world.incarnation(), "the lease has not run out yet"
    os.kill(keeper, signal.SIGCONT)
    world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == pid


@MEDIUM_LEASE
def test_killing_the_keeper_during_a_handover_kills_its_guests_and_it_can_restart(
    world: World, stop_next_version
) -> None:
    stop_next_version(trial=False)
    pid = begin(world)
    os.kill(wait_for_the_next_program(world), signal.SIGKILL)
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "QEMU is gone")
    world.host.process.kill()
    earlier = len(world.host.log.read_text())
    world.host.process.start()
    wait_until(lambda: "managing VMs" in world.host.log.read_text()[earlier:], "the host is back")


def test_a_version_that_cannot_take_over_changes_nothing(world: World, stop_next_version) -> None:
    stop_next_version(trial=True)
    pid = begin(world)

    def trial() -> int:
        return next((child for child in children(world.host.process.pid) if b"--trial" in command_of(child)), 0)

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


def test_the_handover_waits_for_a_stalled_sync_because_that_would_block_exec(tmp_path, monkeypatch) -> None:
    data_dir, drive_answers, lease = DataDir(tmp_path), threading.Event(), HeldLease(1, math.inf, 0, 3)
    state = HandoverState(config=Mock(), incarnation="1", accelerator="tcg", lock=-1, consoles=-1, lease=lease)
    monkeypatch.setattr(os, "fdatasync", lambda _: drive_answers.wait(DEADLINE_S))
    monkeypatch.setattr(Handover, "_hand_over", hand_over := Mock())
    handover = Handover(data_dir, lambda: state, Mock(), Mock())
    handover._trial = Mock(returncode=0)
    LastRun(data_dir).tick(0.0)
    handover.tick(0.0)
    assert not hand_over.called
    drive_answers.set()
    wait_until(lambda: handover.tick(0.0) or hand_over.called, "the handover begins")
