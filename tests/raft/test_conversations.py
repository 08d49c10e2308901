"""Runs the scripts in scripts/*.txt, which record the messages between several replicas."""

from pathlib import Path

import pytest
from raft_script import Conversation, check_or_rewrite, parse

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_each_script_produces_its_expected_output(path: Path) -> None:
    check_or_rewrite(path, parse(path), Conversation().run)


def test_the_script_files_are_found() -> None:
    assert len(SCRIPTS) >= 6
