"""Finds Patroni, either in the lab's own Python environment (extra ``patroni``) or in PATH."""

import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from plasmacloud.base.errors import ConfigError, reported_as

INSTALL = "run pip install '.[patroni]' in a checkout, or put a Patroni with etcd3 and psycopg in PATH"
_ASK_S = 30.0


class Patroni:
    """One installation: ``patroni`` and ``patronictl`` in one directory."""

    def __init__(self, directory: Path) -> None:
        self.daemon = str(directory / "patroni")
        self.control = str(directory / "patronictl")

    @property
    def version(self) -> str:
        """The version line, such as ``patroni 4.1.5``. Raises `ConfigError` if Patroni does not run."""
        return _version(self.daemon)


def find_patroni() -> Patroni | None:
    """Return the first Patroni installation found, or None."""
    beside = Path(sys.executable).parent
    found = shutil.which("patroni")
    for directory in (beside, *((Path(found).parent,) if found else ())):
        if (directory / "patroni").is_file() and (directory / "patronictl").is_file():
            return Patroni(directory)
    return None


def patroni_problem() -> str | None:
    """Return why Patroni cannot run here, or None if it can."""
    patroni = find_patroni()
    if patroni is None:
        return f"Patroni is not installed ({INSTALL})"
    try:
        _version(patroni.daemon)
    except ConfigError as error:
        return str(error)
    return None


@cache
def _version(program: str) -> str:
    with reported_as(ConfigError, f"cannot run {program}", OSError, subprocess.SubprocessError, hint=INSTALL):
        done = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=_ASK_S, check=True)
    return done.stdout.strip()
