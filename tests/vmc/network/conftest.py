"""Guests with a real kernel, where this machine has namespaces for them."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

_ALONE = ("unshare", "--user", "--map-root-user", "--net", "--")


@pytest.fixture
def kernel_guest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[str, ...]]:
    """Makes the command line of one, with those of `kernel_guest.py`. The working directory is the test's."""
    if not shutil.which("ip") or not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        pytest.skip("this user may not open /dev/net/tun, or there is no `ip` (Debian: iproute2)")
    if subprocess.run([*_ALONE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here")
    monkeypatch.chdir(tmp_path)
    program = Path(__file__).with_name("kernel_guest.py")
    return lambda *words: (*_ALONE, sys.executable, str(program), *words)
