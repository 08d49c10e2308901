"""The supervisor with real processes, controlled by signals."""

import asyncio
import fcntl
import gc
import os
import signal
import socket
import sys
import venv
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.supervisor import liveness, supervisor_locks
from plasmacloud.cluster.supervisor.machine_state import (
    FILE,
    OWN_LOCK,
    MachineState,
    read_state,
    running_supervisor,
    write_state,
)
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.releases import Release, accept
from plasmacloud.cluster.supervisor.supervisor import Role, Supervisor
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, hold
from support.wait import DEADLINE_S, wait_until_async


def role(name: str, directory: Path, *, says: str = "hello", has_guests: bool = False) -> Role:
    """Ready when it has written its file; ends politely."""
    file = directory / f"{name}.said"
    code = f"import pathlib, time; pathlib.Path({str(file)!r}).write_text({says!r}); time.sleep(600)"

    async def test() -> str:
        return "" if file.exists() else "it has said nothing yet"

    return Role(name=name, argv=(sys.executable, "-I", "-S", "-c", code), test=test, has_guests=has_guests)


class Story:
    """What happens while the supervisor runs."""

    def __init__(self, directory: Path, roles: Callable[[], list[Role]]) -> None:
        self.directory = directory
        (directory / "run" / FILE).unlink(missing_ok=True)
        self.supervisor = Supervisor("n1", roles, directory / "run", log_bytes=1 << 20)

    async def until(self, condition: Callable[[MachineState], bool]) -> MachineState:
        return await wait_until_async(
            lambda: (state := read_state(self.directory / "run")) and condition(state) and state
        )

    async def ready(self) -> dict[str, int]:
        """PIDs of the roles, when all are."""
        state = await self.until(lambda state: not state.problems)
        return {each.name: each.pid for each in state.roles}


def tell(signum: signal.Signals) -> None:
    os.kill(os.getpid(), signum)


@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # that is what this is about
def test_roles_restart_follow_a_reload_and_outlive_the_supervisor(tmp_path: Path) -> None:
    roles = [role("store", tmp_path), role("host", tmp_path, has_guests=True), role("api", tmp_path)]

    async def first() -> dict[str, int]:
        story = Story(tmp_path, lambda: roles)
        running = asyncio.create_task(story.supervisor.run())
        before = await story.ready()
        assert [*before] == ["store", "host", "api"]
        assert running_supervisor(tmp_path / "run") == os.getpid()

        os.kill(before["api"], signal.SIGKILL)
        state = await story.until(lambda state: state.roles[2].restarts == 1 and not state.problems)
        assert state.roles[2].pid != before["api"]
        assert state.roles[0].pid == before["store"]

        roles[:] = [
            role("store", tmp_path, says="other flags"),
            role("host", tmp_path, says="other flags", has_guests=True),
            role("console", tmp_path),
        ]
        tell(signal.SIGUSR1)
        await story.until(lambda state: len(state.roles) == 3 and state.roles[2].name == "console")
        state = await story.until(lambda state: state.roles[0].pid not in (0, before["store"]) and not state.problems)
        assert state.roles[0].restarts == 0, "a restart for new flags is no crash"
        after = await story.ready()
        assert after["host"] == before["host"]  # its guests would have ended

        running.cancel()  # the supervisor dies
        with suppress(asyncio.CancelledError):
            await running
        return after

    async def second(before: dict[str, int]) -> None:
        story = Story(tmp_path, lambda: roles)
        running = asyncio.create_task(story.supervisor.run())
        await story.until(lambda state: not state.problems)
        assert await story.ready() == before
        tell(signal.SIGTERM)
        async with asyncio.timeout(DEADLINE_S):
            await running
        state = read_state(tmp_path / "run")
        assert state is not None
        assert {each.state for each in state.roles} == {RoleState.STOPPED}
        assert running_supervisor(tmp_path / "run") == 0

    left = asyncio.run(first())
    gc.collect()
    asyncio.run(second(left))


@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")
@pytest.mark.parametrize("idle", [True, False])
def test_the_next_release_gives_adopted_roles_its_own_flags_unless_they_have_guests(tmp_path, idle):
    async def is_idle():
        return idle

    def roles(flags):
        host = replace(role("host", tmp_path, says=flags, has_guests=True), is_idle=is_idle)
        return [role("store", tmp_path), host, role("api", tmp_path, says=flags)]

    async def main():
        story = Story(tmp_path, lambda: roles("old"))
        running = asyncio.create_task(story.supervisor.run())
        before = await story.ready()
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        story = Story(tmp_path, lambda: roles("new"))
        write_state(tmp_path / "run", MachineState(name="n1", supervisor=1))
        running = asyncio.create_task(story.supervisor.run())
        try:
            await wait_until_async(lambda: (tmp_path / "api.said").read_text() == "new")
            await wait_until_async(lambda: not idle or (tmp_path / "host.said").read_text() == "new")
            after = await story.ready()
            assert (after["store"], after["host"] != before["host"]) == (before["store"], idle)
        finally:
            tell(signal.SIGTERM)
            await asyncio.wait_for(running, DEADLINE_S)

    asyncio.run(main())
    gc.collect()


def test_there_is_one_supervisor_for_a_directory(tmp_path: Path) -> None:
    async def story() -> None:
        one, other = Story(tmp_path, list), Story(tmp_path, list)
        running = asyncio.create_task(one.supervisor.run())
        await one.until(lambda _: True)
        with pytest.raises(ConfigError, match="already"):
            await other.supervisor.run()
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running

    asyncio.run(story())


def test_a_command_that_looks_for_the_supervisor_does_not_prevent_its_start(tmp_path, monkeypatch):
    with (tmp_path / OWN_LOCK).open("wb") as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)
        monkeypatch.setattr(supervisor_locks, "time", Mock(monotonic=lambda: 0, sleep=lambda _: reader.close()))
        with Supervisor("n1", list, tmp_path, log_bytes=0)._take_directory():
            write_state(tmp_path, MachineState(name="n1", supervisor=7))
            assert running_supervisor(tmp_path) == 7


def test_a_release_on_trial_lasts_as_long_as_its_hold_unless_it_is_accepted(tmp_path: Path) -> None:
    new, directory = Release(str(tmp_path / "new")), tmp_path / "run"
    venv.create(new.environment, symlinks=True)
    roles = [replace(role("store", tmp_path), trial_flags=("--hold",)), role("host", tmp_path, has_guests=True)]

    async def main() -> None:
        story = Story(tmp_path, lambda: roles)

        async def store_runs(python: str, *, held: bool) -> MachineState:
            def does(state: MachineState) -> bool:
                with suppress(OSError):
                    words = Path(f"/proc/{state.roles[0].pid}/cmdline").read_text().split("\0")
                    return not state.problems and (words[0], "--hold" in words) == (python, held)
                return False

            return await story.until(does)

        running = asyncio.create_task(story.supervisor.run())
        try:
            await store_runs(sys.executable, held=False)
            with hold(directory, TRIAL, new.environment):
                await store_runs(new.python, held=True)
            await store_runs(sys.executable, held=False)
            with hold(directory, TRIAL, new.environment):
                tried = await store_runs(new.python, held=True)
                accept(directory, new)
            accepted = await store_runs(new.python, held=False)
            assert (accepted.release, accepted.roles[1].pid) == (new, tried.roles[1].pid)
        finally:
            tell(signal.SIGTERM)
            await asyncio.wait_for(running, DEADLINE_S)

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["stopped", "silent"])
def test_a_hung_role_is_reported_and_restarted(tmp_path, monkeypatch, fault):
    for name, seconds in {"INTERVAL_S": 0.02, "_TIMEOUT_S": 0.02, "REPORTED_S": 0.1}.items():
        monkeypatch.setattr(liveness, name, seconds)

    async def main(address):
        probe = liveness.storage_server(address, 0) if fault == "silent" else None
        story = Story(
            tmp_path, lambda: [role("store", tmp_path), replace(role("pool", tmp_path), liveness_probe=probe)]
        )
        supervising = asyncio.create_task(story.supervisor.run())
        before = await story.until(lambda state: all(each.pid for each in state.roles))
        try:
            if fault == "stopped":
                os.kill(before.roles[1].pid, signal.SIGSTOP)
            await story.until(lambda state: state.problems == ["pool: it is not responding"])
            monkeypatch.setattr(liveness, "STOPPED_S" if fault == "stopped" else "HUNG_S", 0.2)
            after = await story.until(lambda state: state.roles[1].restarts)
            assert after.roles[0].pid == before.roles[0].pid
        finally:
            tell(signal.SIGTERM)
            await asyncio.wait_for(supervising, DEADLINE_S)

    with socket.create_server(("127.0.0.1", 0)) as never_accepts:
        asyncio.run(main(Address(*never_accepts.getsockname())))
