"""Install a wheel as a new release on this machine, without touching the running release."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.cluster.supervisor.releases import Release

_COMMAND_S: Final = 900.0
_COMPLETE: Final = "installed"
_LINES: Final = 5


def install(source: Path, directory: Path) -> Release:
    """Install a wheel into a new virtual environment in ``directory``, or accept an existing environment.

    Raises `ConfigError`.
    """
    if (source / "pyvenv.cfg").is_file():
        return Release(str(source.resolve()))
    if not source.match("plasmacloud-*-*.whl") or not source.is_file():
        hint = "build a wheel with `pip wheel --no-deps .` in a checkout"
        raise ConfigError(f"{source} is neither a wheel of plasmacloud nor a virtual environment", hint=hint)
    try:
        digest = hashlib.sha256(source.read_bytes()).hexdigest()
        environment = directory.resolve() / f"{source.name.split('-')[1]}-{digest[:12]}"
        directory.mkdir(exist_ok=True)
        with (directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not (environment / _COMPLETE).exists():
                _make_environment(source, environment)
    except BlockingIOError:
        raise ConfigError("another `plasma upgrade` is installing a release here") from None
    except OSError as error:
        raise ConfigError(f"cannot install {source} into {directory}: {error.strerror}") from error
    return Release(str(environment))


def _make_environment(wheel: Path, environment: Path) -> None:
    try:
        _run("cannot create a virtual environment", sys.executable, "-m", "venv", "--clear", str(environment))
        pip = (Release(str(environment)).python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        _run(f"cannot install {wheel.name}", *pip, str(wheel.absolute()))
    except BaseException:
        shutil.rmtree(environment, ignore_errors=True)
        raise
    os.sync()  # pip syncs nothing, and the machine will start from these files after a power cut
    (environment / _COMPLETE).touch()


def check_release(release: Release, config: Path) -> None:
    """Raise `ConfigError` unless the release runs and accepts the machine's configuration file."""
    check = ("-m", "plasmacloud", "server", "--check", "--config", str(config.absolute()))
    _run("the new release cannot run this machine", release.python, *check)


def _run(failure: str, *argv: str) -> None:
    try:
        done = subprocess.run(argv, capture_output=True, errors="replace", stdin=subprocess.DEVNULL, timeout=_COMMAND_S)
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(f"{failure}: {error}") from error
    if done.returncode:
        raise ConfigError("\n  ".join([f"{failure}:", *(done.stderr or done.stdout).strip().splitlines()[-_LINES:]]))
