"""Makes the supervisor's process execute the release in force, so that every role gets the flags of its own release.

The process keeps its PID, so the service manager notices nothing.
"""

import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.release_levels import LEVEL, level_of
from plasmacloud.cluster.supervisor.releases import (
    ORIGINAL_PYTHON,
    Release,
    accepted_release,
    check_release,
    read_version,
    release_in_force,
)

log = get_logger("server")


class ReleaseSwitch:
    """Chooses and executes a machine's release. ``flags`` are those of `plasma server` other than ``--config``."""

    def __init__(self, run_dir: Path, config: Path, flags: Sequence[str] = ()) -> None:
        self._run_dir = run_dir
        self.config = config.absolute()
        self._flags = flags
        self._trial: tuple[Release, bool] | None = None

    def wanted(self) -> Release:
        """Return the release in force, ignoring the trial of a release that is earlier or does not run.

        Only an outdated `plasma upgrade` puts an earlier release on trial, and it has not checked the release level.
        """
        release = release_in_force(self._run_dir)
        if not release.on_trial or release.python == sys.executable:
            self._trial = None
            return release
        if self._trial is None or self._trial[0] != release:
            self._trial = release, _may_try(release)
        return release if self._trial[1] else accepted_release(self._run_dir)

    def enter(self, release: Release) -> None:
        """Execute a release, unless this process runs it. No role may be running.

        A rollback must not fail because the configuration file was edited meanwhile. In that case this returns, and the
        caller starts the release's roles with the configuration that it has.
        """
        if release.python == sys.executable:
            return
        try:
            if not release.on_trial:
                check_release(release, self.config)
            self.execute(release)
        except ConfigError as error:
            log.error("the supervisor cannot switch releases; only its roles do", reason=str(error))

    def execute(self, release: Release) -> NoReturn:
        """Replace this process with the release's `plasma server`. Raises `ConfigError`."""
        argv = [release.python, "-m", "plasmacloud", "server", "--config", str(self.config), *self._flags]
        reload = signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # It would be fatal until the release handles it.
        try:
            os.execve(release.python, argv, {**os.environ, ORIGINAL_PYTHON: Release().python})
        except OSError as error:
            signal.signal(signal.SIGUSR1, reload)
            raise ConfigError(f"cannot run {release.python}, this machine's release: {error.strerror}") from error


def _may_try(release: Release) -> bool:
    try:
        if level_of(version := read_version(release)) >= LEVEL:
            return True
        reason = f"going back to {version} needs `plasma cluster upgrade-machine --back` of release {__version__}"
    except (ConfigError, ValueError) as error:
        reason = str(error)
    log.error("refusing to start a release on trial", python=release.python, reason=reason)
    return False
