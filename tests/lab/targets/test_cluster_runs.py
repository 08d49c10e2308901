"""The lab's suites for a whole cluster, with real machines and guests."""

from pathlib import Path

import pytest

from support.lab import lab_timeout, require, run_lab


@pytest.mark.extended
@lab_timeout
@pytest.mark.parametrize(
    "name", [pytest.param("cluster-shutdown", marks=pytest.mark.release("scenarios")), "disaster-recovery"]
)
def test_the_suite_passes(name: str, tmp_path: Path) -> None:
    require(name)
    assert run_lab(tmp_path / "evidence", name).result()["faults"] == 1
