"""Selection of the release that a machine runs. Each has its own virtual environment, so the last stays intact."""

import os
import sys
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, read_hold

LINK: Final = "release"
PACKAGED: Final = Path("/usr/lib/plasmacloud")
"""The virtual environment that the Debian package installs."""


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
        return f"{self.environment}/bin/python" if self.environment else sys.executable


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
    new = directory / f"{LINK}.new"
    new.unlink(missing_ok=True)
    new.symlink_to(release.environment)
    new.replace(directory / LINK)
    sync_directory(directory)
