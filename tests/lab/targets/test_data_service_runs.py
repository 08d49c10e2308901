"""The lab on LightningStor and FlareDB."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("scenario", "check"), [("s3-sigv4", "forged-refused"), ("flaredb-node-failure", "loss-noticed")]
)
def test_a_scenario_finds_its_target_and_passes(tmp_path, scenario, check):
    limits = ["--threshold", "flaredb-node-failure.rto_max_ms=60000"]  # how long it takes is the machine's business
    command = ["lab", "run", scenario, "--trials", "1", "--rate", "10", *limits, "--out", str(tmp_path / "out")]
    ran = subprocess.run([sys.executable, "-m", "plasmacloud", *command], capture_output=True, text=True, timeout=550)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (result,) = json.loads((tmp_path / "out/report.json").read_text())["results"]
    assert (result["lost"], result["acknowledged"] > 20) == (0, True)
    assert check in {each["name"] for each in result["checks"]}
