"""The CLI reference is what the help texts say."""

import runpy
from pathlib import Path

TOOL = runpy.run_path(str(Path(__file__).parents[2] / "tools" / "cli_reference.py"))


def test_the_reference_is_up_to_date():
    stored = {page.name: page.read_text() for page in TOOL["FOLDER"].iterdir()}
    assert stored == TOOL["pages"](), "run ./dev reference"
