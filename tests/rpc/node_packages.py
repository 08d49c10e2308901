"""Node programs of the tests, with their packages: installed from a committed lock file into a temporary directory."""

import shutil
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).parent / "node"
_INSTALL_S = 240.0


def install(directory: Path) -> Path:
    """The programs, ready to run. Skips the test where there is no node, no npm or no package registry."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node and npm are not installed")
    for path in SOURCE.iterdir():
        if path.is_file():
            shutil.copy(path, directory)
    command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--fetch-retries=1"]
    try:
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=_INSTALL_S)
    except subprocess.TimeoutExpired:
        pytest.skip(f"npm ci did not finish within {_INSTALL_S:.0f} s: no package registry within reach")
    if done.returncode:
        if "integrity" in done.stderr.lower() or "in sync" in done.stderr:
            pytest.fail(f"the lock file does not fit: {done.stderr[-1000:]}")
        pytest.skip("npm ci failed, probably for want of a package registry: " + done.stderr.strip()[-200:])
    return directory
