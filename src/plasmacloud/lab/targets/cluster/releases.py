"""Virtual environments with the previous and the current release, between which an upgrade switches."""

import shutil
import site
import subprocess
import venv
from pathlib import Path
from typing import Final

import plasmacloud
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.targets.previous_release import extract_source, source_below

PACKAGED_RELEASE: Final = f"{plasmacloud.__version__}-lab"
_SOURCE: Final = Path(plasmacloud.__file__).parent.parent


def current_environment(folder: Path) -> Path:
    """Create an environment that runs this program."""
    return _environment(folder, _SOURCE)


def why_no_package() -> str | None:
    return None if shutil.which("dpkg-deb") else "it needs dpkg-deb"


def current_package(folder: Path) -> Path:
    """Build a small Debian package, whose release `PACKAGED_RELEASE` runs this program."""
    (current_environment(folder / "usr/lib/plasmacloud") / "release-name").write_text(PACKAGED_RELEASE)
    (folder / "DEBIAN").mkdir()
    (folder / "DEBIAN/control").write_text(f"Package: plasmacloud\nVersion: {PACKAGED_RELEASE}\nArchitecture: all\n")
    package = folder.with_suffix(".deb")
    subprocess.run(["dpkg-deb", "--nocheck", "--build", folder, package], check=True, capture_output=True, timeout=60)
    return package


def previous_environment(folder: Path) -> Path:
    """Create an environment that runs the previous release with the current libraries. Raises `ConfigError`."""
    return _environment(folder, extract_source(folder))


def check_installation(path: Path) -> None:
    """Raise `ConfigError` unless the path is a source directory, or the `plasma` of a virtual environment."""
    if source_below(path) is None and not (path.is_file() and path.resolve().with_name("python").exists()):
        raise ConfigError(f"{path} is neither a plasmacloud source directory nor the `plasma` of a virtual environment")


def released_python(path: Path, folder: Path) -> Path:
    """Return the interpreter of an installation. For a source directory, create an environment in ``folder``."""
    source = source_below(path)
    return path.resolve().with_name("python") if source is None else _environment(folder, source) / "bin" / "python"


def _environment(folder: Path, source: Path) -> Path:
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    libraries = "".join(f"; site.addsitedir({each!r})" for each in site.getsitepackages())
    (packages / "release.pth").write_text(f"import site, sys; sys.path.insert(0, {str(source)!r}){libraries}\n")
    return folder
