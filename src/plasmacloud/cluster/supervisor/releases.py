"""Selection of the release that a machine runs. Each has its own virtual environment, so the last stays intact."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, ExitCode, reported_as
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, read_hold

LINK: Final = "release"
PACKAGED: Final = Path("/usr/lib/plasmacloud")
"""The virtual environment that the Debian package installs."""
ORIGINAL_PYTHON: Final = "PLASMA_ORIGINAL_PYTHON"
"""The variable in which a supervisor that executes another release passes on the interpreter that it started with."""
_PREVIOUS_LINK: Final = "previous-release"
_COMMAND_S: Final = 900.0
_LINES: Final = 5


class Release(msgspec.Struct, frozen=True):
    """An installed release.

    An empty ``environment`` means the one from which `plasma server` was started. A release ``on_trial`` may still be
    rolled back.
    """

    environment: str = ""
    on_trial: bool = False

    @property
    def python(self) -> str:
        """The path of the release's Python interpreter."""
        return f"{self.environment}/bin/python" if self.environment else os.environ.get(ORIGINAL_PYTHON, sys.executable)


def runs_from_package() -> bool:
    """Return whether this process runs from the Debian package's own files."""
    return Path(sys.prefix) == PACKAGED


def accepted_release(directory: Path) -> Release:
    """Return the release that the machine starts with. ``directory`` is the supervisor's directory."""
    try:
        return Release(os.readlink(directory / LINK))
    except OSError:
        return Release()


def release_in_force(directory: Path) -> Release:
    """Return the release on trial, if any, and otherwise the accepted release."""
    tried = read_hold(directory, TRIAL)
    return Release(tried, on_trial=True) if tried else accepted_release(directory)


def accept(directory: Path, release: Release) -> None:
    """Accept a release durably, since the store may now write formats that older ones cannot read. Raises `OSError`."""
    _link(directory / LINK, release)


def locate_accepted(directory: Path, supervisor_pid: int) -> Release | None:
    """Return the accepted release with its path. On a machine that was never upgraded, that is the supervisor's."""
    if (release := accepted_release(directory)).environment:
        return release
    try:
        program = os.fsdecode(Path(f"/proc/{supervisor_pid}/cmdline").read_bytes().partition(b"\0")[0])
        environment = Path(f"/proc/{supervisor_pid}/cwd", program).parent.parent.resolve()
        return Release(str(environment)) if (environment / "pyvenv.cfg").is_file() else None
    except OSError:
        return None


def previous_release(directory: Path) -> Release | None:
    """Return the release that the machine ran before its last upgrade, if that is known."""
    try:
        return Release(os.readlink(directory / _PREVIOUS_LINK))
    except OSError:
        return None


def set_previous(directory: Path, release: Release) -> None:
    """Record the release to which `plasma cluster upgrade-machine --back` returns. Raises `OSError`."""
    _link(directory / _PREVIOUS_LINK, release)


def _link(link: Path, release: Release) -> None:
    new = link.with_suffix(".new")
    new.unlink(missing_ok=True)
    new.symlink_to(release.environment)
    new.replace(link)
    sync_directory(link.parent)


def read_version(release: Release) -> str:
    """Return an installed release's version, such as ``0.8.0``. Raises `ConfigError`."""
    code = "import plasmacloud; print(plasmacloud.__version__)"
    return run_checked(f"cannot run {release.python}", release.python, "-c", code).strip()


def check_release(release: Release, config: Path) -> None:
    """Raise `ConfigError` unless the release runs and accepts the machine's configuration file."""
    check = ("-m", "plasmacloud", "server", "--check", "--config", str(config.absolute()))
    run_checked("that release cannot run this machine", release.python, *check)


def run_checked(failure: str, *argv: str) -> str:
    """Run a program and return its output. Raises `ConfigError` with ``failure`` and the last lines of output."""
    with reported_as(ConfigError, failure, OSError, subprocess.SubprocessError):
        done = subprocess.run(argv, capture_output=True, errors="replace", stdin=subprocess.DEVNULL, timeout=_COMMAND_S)
    if done.returncode:
        failed = ConfigError("\n  ".join([f"{failure}:", *(done.stderr or done.stdout).strip().splitlines()[-_LINES:]]))
        if argv[1:3] == ("-m", "plasmacloud") and done.returncode == ExitCode.NOT_EXECUTED:
            failed.exit_code = ExitCode.NOT_EXECUTED  # The other release refuses the switch, not the configuration.
        raise failed
    return done.stdout
