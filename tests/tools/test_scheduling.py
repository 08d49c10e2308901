"""The order of the tests in a parallel run, and the limit on second attempts in CI."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from parallel_run import is_further_worker, port_range
from scheduling import WHOLE_CLOUDS, Cost, choose, cost_of, idlest, read_costs, unit_of
from spare_cpu import spare_seconds

ROOT = Path(__file__).parents[2]
WAITING = {"long and busy": Cost(100, 90), "long and idle": Cost(80, 8), "short": Cost(5, 1)}


@pytest.mark.parametrize(
    ("running", "chosen"), [([], "long and busy"), ([Cost(10, 15)], "long and idle"), ([Cost(10, 30)], "long and idle")]
)
def test_the_longest_module_that_fits_goes_first(running: list[Cost], chosen: str) -> None:
    assert choose(WAITING, running, cores=2) == chosen


def test_whole_clouds_share_one_worker_and_go_first() -> None:
    costs = read_costs()
    for module in ("tests/cluster/test_whole_cloud.py", "tests/console/test_daily_work.py"):
        assert unit_of(f"{module}::test_a") == WHOLE_CLOUDS
    assert choose({unit: cost_of(unit, costs) for unit in map(unit_of, costs)}, [], cores=2) == WHOLE_CLOUDS


def test_workers_beyond_one_per_core_take_the_modules_that_mostly_wait() -> None:
    assert [number for number in range(8) if is_further_worker(f"gw{number}", cores=4)] == [5, 6, 7]
    assert idlest(WAITING | {"too short to measure": Cost(0, 0)}) == "long and idle"


def test_idle_and_low_priority_time_of_the_own_cores_is_spare() -> None:
    stat = "cpu  9 9 9 9 9 9\ncpu0 9 9 9 9 9 9\ncpu1 1000 1 1000 20 300 1000\nctxt 5\n"
    assert spare_seconds(stat, {1}) == 321 / os.sysconf("SC_CLK_TCK")


def test_workers_get_separate_ports_and_a_replacement_stays_in_the_range() -> None:
    assert [port_range("2000-2999", worker, 2) for worker in range(3)] == ["2000-2499", "2500-2999", "2000-2499"]


@pytest.mark.extended
@pytest.mark.slow
def test_every_test_runs_once_and_only_computing_tests_have_a_low_priority(tmp_path: Path) -> None:
    (tmp_path / "tests/sim").mkdir(parents=True)
    for name in (
        "conftest.py",
        "scheduling.py",
        "parallel_run.py",
        "quick_tests.py",
        "spare_cpu.py",
        "module_costs.json",
    ):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers =\n computes\n extended\n")
    for number in range(6):
        for directory, niceness in (("tests", os.nice(0)), ("tests/sim", min(19, os.nice(0) + 10))):
            text = f"import os, pytest\ndef test_a(): assert os.nice(0) == {niceness}\n"
            text += "@pytest.mark.extended\ndef test_b(): test_a()\n"
            (tmp_path / directory / f"test_{len(directory)}_{number}.py").write_text(text)
    for options, count in (([], 12), (["--all"], 24)):
        command = [sys.executable, "-m", "pytest", "-n", "5", *options]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stdout
        assert f" {count} passed" in done.stdout


@pytest.mark.parametrize(
    ("failed", "again", "status", "said"),
    [(0, 1, 0, "No test needed"), (2, 0, 0, "FLAKY"), (2, 1, 1, "SECOND ATTEMPT"), (3, 0, 1, "too many")],
)
def test_at_most_two_tests_get_a_second_attempt(
    tmp_path: Path, failed: int, again: int, status: int, said: str
) -> None:
    names = [f"test_a.py::test[case {number}]" for number in range(failed)]
    (tmp_path / "failed").write_text("".join(f"{name}\n" for name in names))
    (tmp_path / "dev").write_text(f"#!/bin/sh\nexit {again}\n")
    (tmp_path / "dev").chmod(0o755)
    command = [ROOT / ".ci/second-attempt", "failed"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == status
    assert all(text in done.stdout for text in (said, *names))


@pytest.mark.parametrize(
    ("status", "failed", "judged"), [(0, "", True), (1, "a", True), (1, "", False), (2, "a", False)]
)
def test_ci_fails_if_the_tests_did_not_run_to_their_end(tmp_path: Path, status: int, failed: str, judged: bool) -> None:
    (line,) = (line for line in (ROOT / ".ci/run").read_text().splitlines() if line.startswith("./dev test"))
    (tmp_path / "dev").write_text(f"#!/bin/sh\nmkdir build; printf '{failed}' >build/failed; exit {status}\n")
    (tmp_path / "dev").chmod(0o755)
    done = subprocess.run(["bash", "-ec", f"{line}\ntrue"], cwd=tmp_path, timeout=60)
    assert (done.returncode == 0) is judged
