"""What ``./dev`` does on a machine without QEMU: the real script, and a package manager that fails."""

import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "tools" / "bring_qemu"
TOOLS = ("bash", "mkdir", "touch", "find", "sed", "rm")


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """A PATH with what every system has, and neither QEMU nor root."""
    directory = tmp_path / "bin"
    directory.mkdir()
    for name in TOOLS:
        found = shutil.which(name)
        assert found is not None
        (directory / name).symlink_to(found)
    program(directory / "id", "echo 1000")
    return directory


def program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def bring(programs: Path, python: str = "false", **environment: str) -> str:
    """What it says. It never fails: what needs QEMU says so itself."""
    program(programs / "python", python)
    done = subprocess.run(
        [programs / "bash", SCRIPT, programs.parent / "qemu", programs / "python"],
        env={"PATH": str(programs), **environment},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (0, "")
    return done.stderr


def test_an_attempt_that_fails_is_explained_and_not_repeated(programs: Path) -> None:
    program(programs / "apt-get", "echo 'no network'; exit 1")
    program(programs / "apt-cache", "exit 1")
    first = bring(programs)
    assert "unpacking QEMU" in first
    assert "that did not work" in first
    assert "no network" in (programs.parent / "qemu" / "log").read_text()
    again = bring(programs)
    assert again == "virtual machines need QEMU; on Debian: apt-get install qemu-system-x86 qemu-utils\n"


def test_without_a_package_manager_it_says_what_is_needed(programs: Path) -> None:
    assert bring(programs).startswith("virtual machines need QEMU")


def test_nothing_is_done_where_qemu_is(programs: Path) -> None:
    program(programs / "apt-get", "exit 1")
    assert bring(programs, PLASMA_QEMU="/opt/qemu") == ""
    assert bring(programs, python="true") == ""
    assert bring(programs) == "", "what was found once is not looked for again"
    program(programs / "qemu-system-x86_64", "true")
    assert bring(programs) == ""
