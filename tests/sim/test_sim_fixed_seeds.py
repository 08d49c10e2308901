"""A fixed set of seeds for each simulator, run as a user runs them. `./dev soak` tries fresh seeds."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(3600)]

FIRST = 1_000_000  # the other tests use small seeds


@pytest.mark.parametrize(("simulator", "count"), [("run --jobs 1", 10), ("vms", 200), ("regions", 20)])
def test_no_rule_is_broken(simulator: str, count: int) -> None:
    command = [sys.executable, "-m", "plasmacloud", "sim", *simulator.split(), f"--seeds={FIRST}..{FIRST + count - 1}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3500)
    assert done.returncode == 0, done.stdout + done.stderr
