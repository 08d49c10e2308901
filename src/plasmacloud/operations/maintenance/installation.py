"""Install a release on this machine, without touching the running release.

A machine never runs its roles from the Debian package's own files, because dpkg replaces those under running
processes. It runs a copy in its data directory, which only an upgrade exchanges, or the first start after an
upgrade of Debian.
"""

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable, Collection, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.cluster.supervisor.releases import (
    PACKAGED,
    Release,
    accept,
    accepted_release,
    run_checked,
    runs_from_package,
)

NAME_FILE: Final = "release-name"
"""The file in a packaged release that holds its name."""
LOCK_IN_WHEEL: Final = "plasmacloud/requirements.lock"
_COMPLETE: Final = "installed"
"""Marks a complete release. In the package's directory, the maintainer scripts remove it while dpkg is at work."""
_BUILD_HINT: Final = "build the Debian package and the wheel with `./dev package` in a checkout"


def install(source: Path, directory: Path) -> Release:
    """Install a release into ``directory``, unless it is already there. Raises `ConfigError`.

    ``source`` is a Debian package, the directory of an installed package, or a wheel. Any other virtual environment is
    used where it is.
    """
    installer: Callable[[Path, Path], Path]
    if (source / NAME_FILE).is_file() and source.resolve().parent != directory.resolve():
        installer = _install_copy
    elif (source / "pyvenv.cfg").is_file():
        return Release(str(source.resolve()))
    elif source.is_file() and source.suffix == ".deb":
        installer = _install_package
    elif source.is_file() and source.match("plasmacloud-*-*.whl"):
        installer = _install_wheel
    else:
        problem = f"{source} is neither a wheel of plasmacloud nor a Debian package nor a virtual environment"
        raise ConfigError(problem, hint=_BUILD_HINT)
    try:
        with _locked(directory):
            return Release(str(installer(source.absolute(), directory.resolve())))
    except BlockingIOError:
        raise ConfigError("another upgrade is installing a release here") from None
    except OSError as error:
        raise ConfigError(f"cannot install {source} into {directory}: {error.strerror}") from error


def adopt_packaged_release(run_dir: Path, directory: Path) -> None:
    """Give a machine that starts from the Debian package its own copy of that release. Raises `ConfigError`."""
    if runs_from_package() and not accepted_release(run_dir).environment:
        _accept_package(run_dir, directory)


def follow_debian_upgrade(run_dir: Path, directory: Path) -> None:
    """Accept the installed package if it is the accepted version, built for a newer Python. Raises `ConfigError`.

    Nothing depends on the old Python any more, so apt may remove it at any time. The same version needs no trial,
    because it has the same formats and protocols. Another version must go through `upgrade-machine`.
    """
    release = accepted_release(run_dir)
    if not release.environment or not (PACKAGED / _COMPLETE).exists():
        return
    old, new = _read_build(Path(release.environment)), _read_build(PACKAGED)
    if old is None or new is None or new.python <= old.python:
        return
    if new.version == old.version:
        _accept_package(run_dir, directory)
    elif not Path(release.python).exists():
        raise ConfigError(
            f"the Python of this machine's release {old.version} is gone, and the package has version {new.version}",
            hint=f"install version {old.version}, built for this Debian release, and upgrade PlasmaCloud afterwards",
        )


class _Build(NamedTuple):
    version: str
    python: list[int]


def _read_build(environment: Path) -> _Build | None:
    """Return the versions of a release that came from a Debian package, or None. Its Python need not exist."""
    try:
        numbers = re.findall(r"\d+", (environment / "bin" / "python").readlink().name)
        return _Build(_release_name(environment).partition("-")[0], [int(number) for number in numbers])
    except OSError:
        return None


def _accept_package(run_dir: Path, directory: Path) -> None:
    release = install(PACKAGED, directory)
    with reported_as(ConfigError, f"cannot write to {run_dir}"):
        accept(run_dir, release)


def remove_unused(directory: Path, keep: Collection[Release]) -> list[str]:
    """Delete the releases that `install` made, except ``keep`` and those that a process runs. Return their names."""
    removed = []
    with contextlib.suppress(OSError), _locked(directory):
        programs = _running_programs()
        for marker in sorted(directory.resolve().glob(f"*/{_COMPLETE}")):
            environment = marker.parent
            if Release(str(environment)) not in keep and not any(environment in each.parents for each in programs):
                marker.unlink()
                shutil.rmtree(environment)
                removed.append(environment.name)
    return removed


def _install_copy(source: Path, directory: Path) -> Path:
    """Copy the installed package's release, with hard links where possible. dpkg never writes into an existing file."""

    def link_or_copy(old: str, new: str) -> None:
        try:
            os.link(old, new)
        except OSError:
            shutil.copy2(old, new)

    def copy(environment: Path) -> None:
        shutil.copytree(
            source,
            environment,
            symlinks=True,
            copy_function=link_or_copy,
            ignore=lambda folder, _names: [_COMPLETE] if Path(folder) == source else [],
        )
        if not (source / _COMPLETE).exists() or _release_name(source) != environment.name:
            raise ConfigError("the package plasmacloud is not completely installed", hint="dpkg --configure -a")

    return _create(directory / _release_name(source), copy)


def _install_package(package: Path, directory: Path) -> Path:
    if (
        run_checked(f"cannot read {package.name}", "dpkg-deb", "--field", str(package), "Package").strip()
        != "plasmacloud"
    ):
        raise ConfigError(f"{package} is not a package of plasmacloud", hint=_BUILD_HINT)
    for leftover in directory.glob(".unpacking-*"):
        shutil.rmtree(leftover)
    with tempfile.TemporaryDirectory(prefix=".unpacking-", dir=directory) as scratch:
        run_checked(f"cannot unpack {package.name}", "dpkg-deb", "--extract", str(package), scratch)
        unpacked = Path(scratch, PACKAGED.relative_to("/"))
        if not (python := unpacked / "bin" / "python").exists():
            raise ConfigError(
                f"{package.name} needs {python.readlink()}, which is not installed",
                hint="build the package on the Debian release that this machine runs",
            )
        return _create(directory / _release_name(unpacked), unpacked.rename)


def _install_wheel(wheel: Path, directory: Path) -> Path:
    def make(environment: Path) -> None:
        try:
            with zipfile.ZipFile(wheel) as archive:
                lock = archive.read(LOCK_IN_WHEEL) if LOCK_IN_WHEEL in archive.namelist() else None
        except zipfile.BadZipFile as error:
            raise ConfigError(f"cannot read {wheel.name}: {error}") from error
        run_checked("cannot create a virtual environment", sys.executable, "-m", "venv", str(environment))
        pip = (Release(str(environment)).python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        if lock is None:  # `pip wheel` made it. Keep FlareDB working if this release has it.
            run_checked(
                f"cannot install {wheel.name}", *pip, f"{wheel}[flaredb]" if find_spec("duckdb") else str(wheel)
            )
            return
        run_checked(f"cannot install {wheel.name}", *pip, "--no-deps", str(wheel))
        (locked := environment / "requirements.lock").write_bytes(lock)
        run_checked(f"cannot install the dependencies of {wheel.name}", *pip, "--require-hashes", "-r", str(locked))

    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    return _create(directory / f"{wheel.name.split('-')[1]}-{digest[:12]}", make)


def _create(environment: Path, make: Callable[[Path], object]) -> Path:
    """Create an environment with ``make``, unless it is already complete."""
    if not (environment / _COMPLETE).exists():
        shutil.rmtree(environment, ignore_errors=True)
        try:
            make(environment)
        except BaseException:
            shutil.rmtree(environment, ignore_errors=True)
            raise
        os.sync()  # The machine will start from these files after a power cut, so they come before the marker.
        (environment / _COMPLETE).touch()
        os.sync()
    return environment


def _release_name(packaged: Path) -> str:
    name = (packaged / NAME_FILE).read_text(errors="replace").strip()
    if not re.fullmatch(r"\d[\w.+~-]*", name):
        raise ConfigError(f"the package has an invalid release name: {name!r}", hint=_BUILD_HINT)
    return name


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    directory.mkdir(exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def _running_programs() -> set[Path]:
    """Return the path by which each process was started."""
    programs = set()
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            programs.add(Path(os.fsdecode(file.read_bytes().partition(b"\0")[0])))
    return programs
