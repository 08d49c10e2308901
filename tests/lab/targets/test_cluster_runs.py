"""The lab's suites for a whole cluster, with real machines and guests."""

import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.lab.registry.suites import SUITES


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["cluster-shutdown", "disaster-recovery"])
def test_the_suite_passes(name: str, tmp_path: Path) -> None:
    if problem := SUITES[name].missing():
        pytest.skip(problem)
    command = [sys.executable, "-m", "plasmacloud", "lab", "run", name, "--out", str(tmp_path / "run")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=850)
    assert done.returncode == 0, done.stdout + done.stderr
