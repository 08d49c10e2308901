"""`plasma sim run`: what it prints and how it exits."""

import os
import select
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from click.testing import Result

from plasmacloud.sim.case import Case
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.runtime.network import NetworkOptions
from plasmacloud.sim.schedule import draw_schedule
from support.cli import PLASMA, invoke
from support.wait import DEADLINE_S, wait_until


def sim(*arguments: str) -> Result:
    return invoke("sim", "run", *arguments)


def write_case(path: Path, options: Options) -> Path:
    path.write_bytes(Case(options, tuple(draw_schedule(options))).encode())
    return path


@pytest.fixture
def failing_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Answers take longer than an election lasts: no leader can stay."""
    monkeypatch.setattr("plasmacloud.sim.invariants.liveness._TIMEOUT_S", 1.0)
    return write_case(
        tmp_path / "case.json",
        Options(
            seed=5,
            fault_phase_s=5.0,
            election_timeout_s=0.05,
            heartbeat_interval_s=0.01,
            network=NetworkOptions(delay_s=0.4, jitter_s=0.0),
            mean_gap_s={FaultKind.KILL: 2.0},
        ),
    )


def test_one_seed_prints_its_trace_hash() -> None:
    first, again = sim("--seed", "11"), sim("--seed", "11")
    assert first.exit_code == 0
    assert "trace hash " in first.output
    assert "simulated hours" in first.output
    assert "faults: " in first.output
    assert first.output == again.output


@pytest.mark.extended
def test_a_range_of_seeds_has_one_hash_whatever_the_number_of_processes() -> None:
    one, two = sim("--seeds", "10..11", "--jobs", "1"), sim("--seeds", "10..11", "--jobs", "2")
    assert one.exit_code == two.exit_code == 0
    hashes = [[line for line in result.output.splitlines() if "trace hash" in line] for result in (one, two)]
    assert hashes[0] == hashes[1]
    assert "(2 seeds)" in hashes[0][0]


def test_workers_exit_when_the_command_is_killed() -> None:
    command = [*PLASMA, "sim", "run", "--seeds", "1..1000", "--jobs", "2"]
    with ExitStack() as cleanup:
        parent = cleanup.enter_context(subprocess.Popen(command))
        cleanup.callback(parent.kill)
        children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children")
        wait_until(lambda: len(children.read_text().split()) == 2, "both workers have started")
        workers = [os.pidfd_open(int(pid)) for pid in children.read_text().split()]
        for pidfd in workers:
            cleanup.callback(kill_and_close, pidfd)
        parent.kill()
        for pidfd in workers:
            exited, _, _ = select.select([pidfd], [], [], DEADLINE_S)
            assert exited, "a worker outlived the command"


def kill_and_close(pidfd: int) -> None:
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)


def test_a_failure_names_the_rule_the_seed_and_how_to_see_it_again(failing_case: Path) -> None:
    result = sim("--case", str(failing_case))
    assert result.exit_code == 1
    assert "rule: a healed majority makes progress" in result.output
    assert "last events:" in result.output
    assert f"plasma sim run --case {failing_case}" in result.output


@pytest.mark.extended
def test_a_failing_case_is_shrunk(failing_case: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = sim("--case", str(failing_case), "--shrink")
    assert result.exit_code == 1
    assert "0 of " in result.output
    assert sim("--case", "sim-5.json").exit_code == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--seed", "1", "--seeds", "1..2"), "are mutually exclusive"),
        (("--seeds", "2..1"), "not a range of seeds"),
        (("--seeds", "x"), "not a range of seeds"),
    ],
)
def test_wrong_arguments_are_refused(arguments: tuple[str, ...], message: str) -> None:
    result = sim(*arguments)
    assert result.exit_code == 2
    assert message in result.output


def test_a_case_that_cannot_be_read_is_refused(tmp_path: Path) -> None:
    (tmp_path / "bad.json").write_text("{}")
    assert sim("--case", str(tmp_path / "bad.json")).exit_code == 6
    assert sim("--case", str(tmp_path / "none.json")).exit_code == 6


def test_dask_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)
    result = sim("--seeds", "1..2", "--dask", "tcp://127.0.0.1:1")
    assert result.exit_code == 6
    assert "distributed" in result.output
