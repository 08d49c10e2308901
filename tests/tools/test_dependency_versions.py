"""The lowest versions that pyproject.toml allows work, and so does the newest Python. Both tests download packages."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "tools" / "try_versions"

pytestmark = [pytest.mark.release("versions"), pytest.mark.timeout(900)]


def try_versions(*arguments: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run([SCRIPT, *arguments], env=environment, capture_output=True, text=True, timeout=880)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-2000:]


def test_the_lowest_versions_work() -> None:
    try_versions("lowest")


def test_the_locked_versions_work_on_the_newest_python() -> None:
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    candidates = [shutil.which("python3.14"), shutil.which("python3.13"), *pyenv.glob("versions/3.1[34]*/bin/python")]
    for python in filter(None, candidates):
        if subprocess.run([python, "-c", "import ensurepip, venv"], capture_output=True, timeout=60).returncode == 0:
            try_versions("locked", str(python))
            return
    pytest.skip("this machine has no Python 3.13 or 3.14")
