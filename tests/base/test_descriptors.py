"""How many descriptors a process may have, and how many of them clients get."""

import subprocess
import sys

import pytest

from plasmacloud.base.descriptors import connections_within
from support.wait import DEADLINE_S

PRINT = "from plasmacloud.base.descriptors import raise_descriptor_limit as limit; print(limit(), limit())"


@pytest.mark.parametrize(("soft", "hard"), [(50, 300), (300, 300)])
def test_the_soft_limit_is_raised_to_the_hard_limit(soft: int, hard: int) -> None:
    argv = ["prlimit", f"--nofile={soft}:{hard}", sys.executable, "-c", PRINT]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout.split() == [str(hard), str(hard)]


def test_the_connection_limit_leaves_a_descriptor_reserve() -> None:
    assert connections_within(1_000_000, 4096) == 4096
    assert connections_within(4352, 4096) == 4096
    assert connections_within(4351, 4096) == 4095
    assert connections_within(1024, 4096) == 768
    assert connections_within(100, 4096) == 50
    assert connections_within(1, 4096) == 1
    assert connections_within(1024, 10) == 10
