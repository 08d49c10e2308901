"""Locates the previous release, which upgrade scenarios start from.

Its source is extracted from this repository's Git history into the run directory, and runs with the current Python and
libraries. Without the history, as in an installed package, the user must pass ``--released``.
"""

import os
import subprocess
import sys
import tarfile
from importlib.util import find_spec
from io import BytesIO
from pathlib import Path

import plasmacloud
from plasmacloud.base.errors import ConfigError

RELEASE = "0.1.0"
_COMMIT = "41c2026aac8b5c86ecaa7e075d02538df20f21b2"
_LIBRARIES = ("structlog",)  # required by the previous release, but not by the current one
_GIT_S = 30.0
RELEASED_HINT = f"pass --released with the `plasma` executable of {RELEASE} or its source directory"


def why_missing(named: Path | None) -> str | None:
    """Return why the previous release is unavailable, or None if it is available."""
    if named is not None:
        if source_below(named) is None and not (named.is_file() and os.access(named, os.X_OK)):
            return f"{named} is neither an executable nor a plasmacloud source directory"
        return None
    try:
        found = _git("cat-file", "-t", _COMMIT)
    except OSError as error:
        return f"git: {error.strerror}"
    except subprocess.SubprocessError:
        found = b""
    if found.strip() != b"commit":
        return f"the Git history of plasmacloud with release {RELEASE} is not available"
    missing = [name for name in _LIBRARIES if find_spec(name) is None]
    return f"release {RELEASE} needs {', '.join(missing)}: pip install {' '.join(missing)}" if missing else None


def released_command(named: Path | None, folder: Path) -> list[str]:
    """Return the command line that runs the previous release's `plasma`.

    The source may be extracted into ``folder``, which must exist while the program runs. The command starts the program
    itself, not a wrapper process. Raises `ConfigError` if the release is unavailable.
    """
    problem = why_missing(named)
    if problem is not None:
        raise ConfigError(f"no previous release to upgrade from: {problem}", hint=RELEASED_HINT)
    if named is not None and (source := source_below(named)) is None:
        return [str(named.absolute())]
    if named is None:
        source = folder / "src"
        top = Path(_git("rev-parse", "--show-toplevel").decode().strip())
        packed = _git("archive", "--format=tar", _COMMIT, "src/plasmacloud", where=top)
        with tarfile.open(fileobj=BytesIO(packed)) as archive:
            # Python 3.11.3 and older have no filters.
            archive.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
            archive.extractall(folder)
    assert source is not None
    return ["/usr/bin/env", f"PYTHONPATH={source.absolute()}", sys.executable, "-m", "plasmacloud"]


def source_below(folder: Path) -> Path | None:
    """Return the PYTHONPATH entry for a source directory or checkout, or None if ``folder`` is neither."""
    return next((path for path in (folder, folder / "src") if (path / "plasmacloud" / "__main__.py").is_file()), None)


def _git(*words: str, where: Path | None = None) -> bytes:
    """Run git, by default in the package directory, and return its output. Errors of `subprocess.run` propagate."""
    where = where or Path(plasmacloud.__file__).parent
    return subprocess.run(["git", "-C", str(where), *words], check=True, capture_output=True, timeout=_GIT_S).stdout
