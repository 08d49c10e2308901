"""The pages of configuration keys, HTTP routes and metrics are what the code says."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "plasmacloud"


@pytest.mark.slow
def test_the_pages_are_up_to_date(tmp_path):
    subprocess.run([sys.executable, "-m", "tools.reference", tmp_path], cwd=ROOT, check=True, timeout=100)
    written = {page.name: page.read_text() for page in tmp_path.iterdir()}
    assert len(written) == 4
    assert {name: (ROOT / "docs" / "reference" / name).read_text() for name in written} == written, (
        "run ./dev reference"
    )


def test_every_module_that_defines_metrics_is_on_the_page():
    defines = re.compile(r"MetricFamily\b|import .*\bGauge\b")
    modules = [file for file in SOURCE.rglob("*.py") if defines.search(file.read_text())]
    generator = (ROOT / "tools" / "reference" / "metrics.py").read_text()
    imports = (
        f"from plasmacloud.{'.'.join(file.parent.relative_to(SOURCE).parts)} import {file.stem}" for file in modules
    )
    assert [line for line in imports if line not in generator] == ["from plasmacloud.base import metrics"]
