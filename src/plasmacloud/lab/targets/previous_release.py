"""Locates the previous release, which upgrade scenarios start from.

Its source is extracted from this repository's Git history into the run directory, and runs with the current Python and
libraries. Without the history, as in an installed package, the user must pass ``--released``.
"""

import os
import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path

import plasmacloud
from plasmacloud.base.errors import ConfigError

RELEASE = "0.7.0"
_COMMIT = "9ef70c68657620971539d85a065eadec19395ef2"
_GIT_S = 60.0
RELEASED_HINT = f"pass --released with the `plasma` executable of {RELEASE} or its source directory"


def why_missing(named: Path | None = None) -> str | None:
    """Return why the previous release is unavailable, or None if it is available."""
    if named is not None:
        if source_below(named) is None and not (named.is_file() and os.access(named, os.X_OK)):
            return f"{named} is neither an executable nor a plasmacloud source directory"
        return None
    try:
        _git("cat-file", "-e", _COMMIT)
    except ConfigError as error:
        return str(error)
    return None


def extract_source(folder: Path) -> Path:
    """Extract the previous release into ``folder``, and return its PYTHONPATH entry. Raises `ConfigError`."""
    with tarfile.open(fileobj=BytesIO(_git("archive", _COMMIT, "src/plasmacloud"))) as archive:
        # Python 3.11.3 and older have no filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
        archive.extractall(folder)
    return folder / "src"


def released_command(named: Path | None, folder: Path) -> list[str]:
    """Return the command line that runs the previous release's `plasma`.

    The source may be extracted into ``folder``, which must exist while the program runs. The command starts the program
    itself, not a wrapper process. Raises `ConfigError` if the release is unavailable.
    """
    problem = why_missing(named)
    if problem is not None:
        raise ConfigError(f"no previous release to upgrade from: {problem}", hint=RELEASED_HINT)
    if named is None:
        source = extract_source(folder)
    elif (below := source_below(named)) is not None:
        source = below
    else:
        return [str(named.absolute())]
    return ["/usr/bin/env", f"PYTHONPATH={source.absolute()}", sys.executable, "-m", "plasmacloud"]


def source_below(folder: Path) -> Path | None:
    """Return the PYTHONPATH entry for a source directory or checkout, or None if ``folder`` is neither."""
    return next((path for path in (folder, folder / "src") if (path / "plasmacloud" / "__main__.py").is_file()), None)


def _git(*words: str) -> bytes:
    command = ["git", "-C", str(Path(plasmacloud.__file__).parents[2]), *words]
    try:
        return subprocess.run(command, check=True, capture_output=True, timeout=_GIT_S).stdout
    except (OSError, subprocess.SubprocessError):
        raise ConfigError(f"the Git history of plasmacloud with release {RELEASE} is not available") from None
