"""The last released program, which members are upgraded from.

Its source is taken from this repository's own history into a folder of the run, and runs with the Python and the
libraries of today's program. Where the history is not there, as in an installed package, the user names a program.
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
_LIBRARIES = ("structlog",)  # that it needs, and today's program does not
_GIT_S = 30.0
NAME_IT = f"--released names it: the `plasma` command of {RELEASE}, or a folder with its source"


def why_missing(named: Path | None) -> str | None:
    """Why there is no released program here; None when there is."""
    if named is not None:
        if _source_below(named) is None and not (named.is_file() and os.access(named, os.X_OK)):
            return f"{named} is neither a command nor a folder with the source of plasmacloud"
        return None
    try:
        found = _git("cat-file", "-t", _COMMIT)
    except OSError as error:
        return f"git: {error.strerror}"
    except subprocess.SubprocessError:
        found = b""
    if found.strip() != b"commit":
        return f"the history of plasmacloud, with its release {RELEASE}, is not here"
    missing = [name for name in _LIBRARIES if find_spec(name) is None]
    return f"release {RELEASE} needs {', '.join(missing)}: pip install {' '.join(missing)}" if missing else None


def released_command(named: Path | None, folder: Path) -> list[str]:
    """The words that run the released `plasma`. ``folder``: where its source may be put, for as long as it runs.

    The process that they start is the program itself, not a wrapper. Raises `ConfigError` when there is none.
    """
    problem = why_missing(named)
    if problem is not None:
        raise ConfigError(f"no released program to upgrade from: {problem}", hint=NAME_IT)
    if named is not None and (source := _source_below(named)) is None:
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


def _source_below(folder: Path) -> Path | None:
    """What has to be on Python's path, when the folder is that, or a checkout."""
    return next((path for path in (folder, folder / "src") if (path / "plasmacloud" / "__main__.py").is_file()), None)


def _git(*words: str, where: Path | None = None) -> bytes:
    """The output of git, by default in the folder of this program's source. Raises as `subprocess.run`."""
    where = where or Path(plasmacloud.__file__).parent
    return subprocess.run(["git", "-C", str(where), *words], check=True, capture_output=True, timeout=_GIT_S).stdout
