"""What ``./dev`` does on a machine without a current etcd: the real script, with a mock package manager."""

import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "tools" / "bring_etcd"
SOURCES = "file:/vendor/ nodistro main\nfile:/security/ bookworm-security main\nfile:/mirror/ bookworm main"


def program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """Return a directory for PATH that has the basic tools and no package manager."""
    directory = tmp_path / "bin"
    directory.mkdir()
    for name in ("bash", "mkdir", "touch", "find", "awk", "rm", "mv", "cp"):
        (directory / name).symlink_to(shutil.which(name) or pytest.fail(f"{name} is missing"))
    return directory


def bring(programs: Path, python: str = "false") -> str:
    program(programs / "python", python)
    command = [programs / "bash", SCRIPT, programs.parent / "etcd", programs / "python"]
    done = subprocess.run(command, env={"PATH": str(programs)}, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "")
    return done.stderr


def test_the_packages_are_unpacked_once(programs: Path) -> None:
    program(programs / "unpacked", "echo 'etcd Version: 3.5.16'")
    program(programs / "apt-get", f"[ $1 != indextargets ] || echo '{SOURCES}'")
    program(programs / "dpkg-deb", f'mkdir -p "$3/usr/bin" && cp {programs}/unpacked "$3/usr/bin/etcd"')
    assert "did not work" not in bring(programs)
    assert (programs.parent / "etcd/bin/etcd").exists()
    assert bring(programs) == ""


def test_a_failed_download_from_the_configured_mirror_is_explained_and_not_repeated(programs: Path) -> None:
    program(programs / "apt-get", f"[ $1 = indextargets ] || {{ echo 'no network'; exit 1; }}; echo '{SOURCES}'")
    assert "that did not work" in bring(programs)
    assert "no network" in (programs.parent / "etcd/log").read_text()
    assert (programs.parent / "etcd/download/sources.list").read_text().endswith(" file:/mirror/ trixie main\n")
    assert bring(programs).startswith("no etcd 3.5.16 or newer was found")


def test_nothing_is_fetched_without_apt_or_where_etcd_is_current(programs: Path) -> None:
    assert bring(programs).startswith("no etcd 3.5.16 or newer was found")
    assert bring(programs, python="true") == ""
