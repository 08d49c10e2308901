"""A fixed set of seeds for each simulator, run as a user runs them. `./dev soak` tries fresh seeds."""

import pytest

from support.cli import run_process

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(3600)]

FIRST = 1_000_000  # the other tests use small seeds


@pytest.mark.parametrize(("simulator", "count"), [("run --jobs 1", 1), ("vms", 25), ("regions", 2)])
def test_fixed_seeds_violate_no_invariant(simulator: str, count: int) -> None:
    run = run_process("sim", *simulator.split(), f"--seeds={FIRST}..{FIRST + count - 1}", timeout=3500)
    assert run.returncode == 0, run.stdout + run.stderr
