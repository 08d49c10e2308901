"""The real ``./dev`` script chooses among fake Python interpreters."""

import subprocess
from pathlib import Path

import pytest

from support.wait import DEADLINE_S

DEV = Path(__file__).parents[2] / "dev"


def find_python(path: str, python: str = "") -> subprocess.CompletedProcess[str]:
    script = f'set -- help; source "{DEV}" >/dev/null; PATH="{path}"; find_python'
    return subprocess.run(
        ["bash", "-c", script],
        env={"PATH": "/usr/bin:/bin", "PYTHON": python},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )


def interpreter(directory: Path, name: str, kind: str) -> Path:
    """Create a fake interpreter that reports this kind to ``kind_of``. An empty kind means that it is too old."""
    directory.mkdir(exist_ok=True)
    made = directory / name
    made.write_text(f"#!/bin/bash\n[ -n '{kind}' ] && echo {kind}\n")
    made.chmod(0o755)
    return made


def test_an_optimised_interpreter_is_preferred_regardless_of_path_order(tmp_path: Path) -> None:
    interpreter(tmp_path / "from source", "python3.11", "plain")
    packaged = interpreter(tmp_path / "packaged", "python3.11", "optimised")
    assert find_python(f"{tmp_path}/from source:{tmp_path}/packaged").stdout == f"{packaged}\n"


def test_python_3_11_is_preferred_to_an_optimised_newer_version(tmp_path: Path) -> None:
    plain = interpreter(tmp_path / "bin", "python3.11", "plain")
    interpreter(tmp_path / "bin", "python3.13", "optimised")
    assert find_python(str(tmp_path / "bin")).stdout == f"{plain}\n"


def test_an_interpreter_that_is_too_old_or_lacks_pip_is_skipped(tmp_path: Path) -> None:
    interpreter(tmp_path / "bin", "python3.11", "without-pip")
    interpreter(tmp_path / "bin", "python3.12", "")
    last = interpreter(tmp_path / "bin", "python3.14", "plain")
    assert find_python(str(tmp_path / "bin")).stdout == f"{last}\n"


def test_an_interpreter_without_pip_is_used_if_there_is_no_other(tmp_path: Path) -> None:
    only = interpreter(tmp_path / "bin", "python3", "without-pip")
    assert find_python(str(tmp_path / "bin")).stdout == f"{only}\n"


def test_an_explicitly_chosen_interpreter_overrides_the_search(tmp_path: Path) -> None:
    interpreter(tmp_path / "bin", "python3.11", "optimised")
    named = interpreter(tmp_path / "mine", "python", "plain")
    assert find_python(str(tmp_path / "bin"), python=str(named)).stdout == f"{named}\n"


@pytest.mark.parametrize(
    ("kind", "python", "message"),
    [
        ("", "", "no Python 3.11 or newer found"),
        ("optimised", "/nonexistent/python", "PYTHON=/nonexistent/python is no Python 3.11 or newer"),
    ],
)
def test_missing_prerequisites_are_reported(kind: str, python: str, message: str, tmp_path: Path) -> None:
    interpreter(tmp_path / "bin", "python3", kind)
    found = find_python(str(tmp_path / "bin"), python=python)
    assert found.returncode == 1
    assert message in found.stderr
    assert found.stdout == ""


def test_concurrent_runs_set_up_only_once(tmp_path: Path) -> None:
    script = f"""set -- help; source "{DEV}" >/dev/null; cd "{tmp_path}"
is_set_up() {{ [ -f ready ]; }}
make_environment() {{ echo made >>made; sleep 0.3; touch ready; }}
set_up & set_up & wait"""
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, (tmp_path / "made").read_text()) == (0, "made\n")
    assert done.stderr == "waiting for another ./dev, which is setting up\n"
