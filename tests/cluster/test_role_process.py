"""Real processes: one supervisor starts them, the next one finds them."""

import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.supervisor.log_files import rotate_log
from plasmacloud.cluster.supervisor.role_process import RoleProcess
from support.wait import wait_until

SLEEPS = (sys.executable, "-I", "-S", "-c", "import time; print('hello', flush=True); time.sleep(60)")
SECRET = {"PLASMA_SECRET": "hush"}
ENDS = (sys.executable, "-I", "-S", "-c", "raise SystemExit(6)")


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[[], RoleProcess]]:
    made: list[RoleProcess] = []

    def one() -> RoleProcess:
        made.append(RoleProcess("store", lock=tmp_path / "store.lock", log=tmp_path / "store.log"))
        return made[-1]

    yield one
    for process in made:
        process.send(signal.SIGKILL)
        wait_until(lambda process=process: not process.running())  # type: ignore[misc]


def test_the_next_supervisor_finds_the_process_and_can_end_it(make: Callable[[], RoleProcess], tmp_path: Path) -> None:
    first, second = make(), make()
    assert not first.adopt()
    first.start(SLEEPS, SECRET)
    wait_until(lambda: "hello" in (tmp_path / "store.log").read_text())
    assert second.adopt()
    assert second.pid == first.pid
    assert second.was_started_with(SLEEPS, SECRET)
    assert not second.was_started_with(SLEEPS, {"PLASMA_SECRET": "another"})
    assert not second.was_started_with(ENDS, {})
    assert second.running()
    second.send(signal.SIGTERM)
    wait_until(lambda: not first.running())
    assert first.returncode == -signal.SIGTERM
    assert not second.running()
    assert second.returncode is None  # only a parent is told


def test_a_second_process_of_a_role_does_not_start(make: Callable[[], RoleProcess]) -> None:
    first, second = make(), make()
    first.start(SLEEPS, {})
    with pytest.raises(ConfigError, match="cannot start store"):
        second.start(SLEEPS, {})
    assert first.running()


def test_an_exited_process_is_not_adopted(make: Callable[[], RoleProcess]) -> None:
    process = make()
    process.start(ENDS, {})
    wait_until(lambda: not process.running())
    assert process.returncode == 6
    assert not make().adopt()


def test_a_log_is_rotated_while_it_is_being_written(tmp_path: Path) -> None:
    log = tmp_path / "store.log"
    rotate_log(log, 100)
    with log.open("ab", buffering=0) as writer:
        writer.write(b"a" * 50)
        rotate_log(log, 100)
        assert not (tmp_path / "store.log.1").exists()
        writer.write(b"b")
        rotate_log(log, 100)
        writer.write(b"c")
    assert (tmp_path / "store.log.1").read_bytes() == b"a" * 50 + b"b"
    assert log.read_bytes() == b"c"
