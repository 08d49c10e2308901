"""The keeper validates requests, reports QEMU's failures, and supervises the agent."""

import asyncio
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing

import pytest
from host_rig import Pool, World

from plasmacloud.base.hang_clock import is_stopped
from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient, KeeperRefused
from plasmacloud.vmc.host.keeper.agent_process import SILENT_S, AgentProcess, Restarts
from plasmacloud.vmc.host.protocol import Forget, GetView, Pause, Resume, Start
from plasmacloud.vmc.model.records import REPORTS, Phase, Report, RunState, decode_record
from support.wait import DEADLINE_S, wait_until


@pytest.fixture
def world(shared_world: World) -> World:
    return shared_world


def talk(world: World, work: Callable[[KeeperClient], Awaitable[None]]) -> None:
    """Talk to the keeper on a second agent connection."""

    async def main() -> None:
        async with KeeperClient(str(world.host.data_dir / "keeper.sock"), asyncio.Event()) as keeper:
            await work(keeper)

    asyncio.run(main())


def reported_states(world: World) -> Iterator[RunState]:
    """Yield the current generation's states from the store's history, because polling misses the brief ones."""
    stored = world.client.get(REPORTS + world.vm).first
    while stored is not None and (report := decode_record(stored.value, Report)).generation == world.generation:
        yield report.state
        stored = world.client.get(stored.key, revision=stored.mod_revision - 1).first


def test_invalid_requests_are_refused(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    here = world.generation
    again = {"vm": world.vm, "uuid": world.uuid, "argv": ("/bin/false",)}

    async def work(keeper: KeeperClient) -> None:
        epoch = keeper.view.epoch
        with pytest.raises(KeeperRefused, match=f"generation {here} of clock is still running"):
            await keeper.request(Start, generation=here + 1, epoch=epoch, **again)
        with pytest.raises(KeeperRefused, match=f"is from epoch 0, but the current epoch is {epoch}"):
            await keeper.request(Resume, vm=world.vm, generation=here, epoch=0)
        with pytest.raises(KeeperRefused, match=f"generation {here + 1} of clock is not on this host"):
            await keeper.request(Pause, vm=world.vm, generation=here + 1)
        with pytest.raises(KeeperRefused, match="clock has not ended"):
            await keeper.request(Forget, vm=world.vm, generation=here)
        with pytest.raises(KeeperRefused, match="No such file"):
            await keeper.request(Start, vm="x", uuid="x", generation=1, epoch=epoch, argv=("/no/qemu",))

    talk(world, work)


def test_malformed_input_and_floods_close_only_their_connection(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    for nonsense in (b"hello\n", b'{"order":"end"}\n', b"x", b'{"order":"look","id":1}\n'):
        with closing(socket.socket(socket.AF_UNIX)) as mad:
            mad.connect(str(world.host.data_dir / "keeper.sock"))
            mad.settimeout(DEADLINE_S)
            with pytest.raises((BrokenPipeError, ConnectionResetError)):  # it never reads, either
                mad.sendall(nonsense * 1_000_000)
    talk(world, lambda keeper: keeper.request(GetView))
    world.wait_for_ticks()


def test_a_full_disk_halts_the_guest_until_there_is_space(world: World) -> None:
    world.pool.process.kill()
    full = {"event": "write_aio", "errno": 28, "once": True}
    world.pool = Pool(world.pool.disk.parent, world.qemu, (full,))
    world.pool.start()
    world.launch()
    world.wait_for_ticks()
    world.wait_until(RunState.RUNNING)
    assert RunState.BLOCKED in reported_states(world)
    assert find_flaws(read_disk(world.pool.disk)) == ()


def test_a_fenced_guest_never_writes_again(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.wait_for_ticks()
    world.pool.close(world.export_name())
    disk = world.pool.disk.read_bytes()
    world.pool.process.kill()
    world.pool.start()
    for _ in range(30):  # it connects again every second
        time.sleep(0.1)
        assert world.pool.disk.read_bytes() == disk


def test_a_superseded_guest_is_killed_although_the_agent_is_silent(world: World) -> None:
    world.launch()
    qemu, agent = world.wait_until(RunState.RUNNING).pid, world.agent_pid()
    os.kill(agent, signal.SIGSTOP)
    try:
        world.generation += 1
        world.set_phase(Phase.FENCING, host="elsewhere")

        def has_exited() -> bool:
            talk(world, lambda keeper: keeper.request(GetView))  # Otherwise the keeper would replace its agent.
            return not os.path.exists(f"/proc/{qemu}")

        wait_until(has_exited, "QEMU has exited")
        assert is_stopped(agent)
    finally:
        os.kill(agent, signal.SIGCONT)


def test_qemu_that_is_killed_is_reported(world: World) -> None:
    world.launch()
    os.kill(world.wait_until(RunState.RUNNING).pid, signal.SIGKILL)
    ended = world.wait_until(RunState.ENDED)
    assert (ended.status, ended.clean) == ("signal 9", False)


def test_a_disk_that_cannot_be_reached_is_reported_with_what_qemu_said(world: World) -> None:
    world.launch()
    world.wait_until(RunState.RUNNING)
    world.launch(open_export=False)
    ended = world.wait_until(RunState.ENDED)
    assert ended.status.startswith("exit 1: ")
    assert "clock" in ended.status


def test_restart_backoff_grows_and_resets_after_a_stable_run() -> None:
    restarts = Restarts()
    assert [restarts.after(0.0) for _ in range(9)] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10.0, 10.0]
    assert restarts.after(60.0) == 0.1


@pytest.fixture
def sleeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ManagedProcess]:
    process = ManagedProcess("agent", ["sleep", "600"], log_path=tmp_path_factory.mktemp("agent") / "log")
    yield process
    process.kill()


def test_an_agent_that_hangs_is_killed_and_started_again(sleeper: ManagedProcess) -> None:
    agent = AgentProcess(sleeper, 0.0)
    agent.tick(0.0, 0.0)
    pid = sleeper.pid
    agent.heard(5.0)
    assert agent.tick(5.0 + SILENT_S, 0.1) == ""
    assert agent.tick(90.0, 60.0) == "", "the keeper itself was away"
    assert "was killed" in agent.tick(90.0 + SILENT_S, 0.1)
    wait_until(lambda: not sleeper.running, "it has ended")
    assert "ended with status -9" in agent.tick(120.0, 0.1)
    agent.tick(130.0, 0.1)
    assert sleeper.pid != pid


@pytest.mark.parametrize(("worked", "waits"), [(True, ["0.1", "0.1", "0.1"]), (False, ["0.1", "0.2", "0.4"])])
def test_an_agent_that_worked_and_was_killed_is_no_crash_loop(tmp_path, worked, waits):
    process = ManagedProcess("agent", ["sleep", "60"], log_path=tmp_path / "log")
    agent = AgentProcess(process, 0.0)
    for now_s, wait in enumerate(waits):
        agent.tick(now_s, 0.0)
        if worked:
            agent.heard(now_s + 0.1)
        process.kill()
        assert agent.tick(now_s + 0.2, 0.0).endswith(f"restarting it in {wait} s")
