"""The lab on LightningStor and FlareDB."""

import pytest

from support.lab import lab_timeout, run_lab

pytestmark = [pytest.mark.extended, lab_timeout]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "check"),
    [
        pytest.param("s3-sigv4", "forged-refused", marks=pytest.mark.release("scenarios")),
        ("s3-node-failure", "loss-noticed"),
        ("flaredb-node-failure", "loss-noticed"),
    ],
)
def test_a_scenario_finds_its_target_and_passes(tmp_path, scenario, check):
    run = run_lab(tmp_path / "evidence", scenario, "--trials", 1, "--rate", 10)
    result = run.result()
    assert (result["lost"], result["acknowledged"] > 20) == (0, True)
    assert check in run.checks()
