"""Which release the roles of a machine run: a virtual environment of its own, so that the one before it stays whole."""

import os
import sys
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, read_hold

LINK: Final = "release"


class Release(msgspec.Struct, frozen=True):
    """``environment`` empty: the one that `plasma server` was started from. ``on_trial``: it may be taken back."""

    environment: str = ""
    on_trial: bool = False

    @property
    def python(self) -> str:
        """Its interpreter."""
        return f"{self.environment}/bin/python" if self.environment else sys.executable


def accepted_release(directory: Path) -> Release:
    """The one that a machine starts with. ``directory``: the supervisor's."""
    try:
        return Release(os.readlink(directory / LINK))
    except OSError:
        return Release()


def release_in_force(directory: Path) -> Release:
    """The one on trial, or else the accepted one."""
    tried = read_hold(directory, TRIAL)
    return Release(tried, on_trial=True) if tried else accepted_release(directory)


def accept(directory: Path, release: Release) -> None:
    """Durably: the store may write what only this release reads from now on. Raises `OSError`."""
    new = directory / f"{LINK}.new"
    new.unlink(missing_ok=True)
    new.symlink_to(release.environment)
    new.replace(directory / LINK)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
