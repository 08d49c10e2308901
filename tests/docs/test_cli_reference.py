"""The CLI reference is what the help texts say."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def pages_in(folder):
    return {page.name: page.read_text() for page in folder.iterdir()}


def test_the_reference_is_up_to_date(tmp_path):
    # In its own process, because click caches options that other tests have built in another context.
    subprocess.run([sys.executable, ROOT / "tools" / "cli_reference.py", tmp_path], check=True, timeout=100)
    assert pages_in(ROOT / "docs" / "reference" / "cli") == pages_in(tmp_path), "run ./dev reference"
