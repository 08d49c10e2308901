"""The table of docs/reference/iam-failures.md is what a run of the lab has measured, and nobody has written into it."""

import subprocess
import sys
from pathlib import Path

TOOL = Path(__file__).parents[2] / "tools" / "iam_states.py"


def test_the_page_matches_the_committed_evidence() -> None:
    done = subprocess.run([sys.executable, str(TOOL), "--check"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
