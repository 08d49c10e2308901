"""The cache of built guest images, in ``$XDG_CACHE_HOME/plasmacloud/guests`` (by default below ``~/.cache``).

An entry is a directory that is named after the hash of its recipe. It is built under another name and renamed when it
is complete and durable, so a reader needs neither the lock nor write access.
"""

import contextlib
import fcntl
import hashlib
import os
import platform
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.guests.linux.builder import DISK_FILE, build
from plasmacloud.guests.linux.recipes import DATABASE_GUEST, Recipe

_LOCK_S: Final = 1200.0
_HINT: Final = (
    "the build needs Debian 12 or 13 on amd64 and a reachable apt mirror; otherwise run "
    "`python -m plasmacloud.guests.linux` on such a machine and import the file that it names with "
    "`plasma image import FILE --as linux`"
)


def _silent(_text: str) -> None:
    """Discard a progress message."""


def cached_image(recipe: Recipe = DATABASE_GUEST) -> Path | None:
    """Return the raw disk image if it has been built."""
    disk = _entry(recipe) / DISK_FILE
    return disk if os.access(disk, os.R_OK) else None


def ensure_image(progress: Callable[[str], None] = _silent, *, recipe: Recipe = DATABASE_GUEST) -> Path:
    """Return the raw disk image, after building it if it is not cached. Callers copy the file and never write to it.

    ``progress`` receives a line for each step of a build. Raises `ConfigError` if the image cannot be built.
    """
    if disk := cached_image(recipe):
        return disk
    entry = _entry(recipe)
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        with _locked(entry.parent / "lock", progress):
            if cached_image(recipe) is None:
                _build_entry(recipe, entry, lambda step: progress(f"building the Linux guest: {step}"))
    except ConfigError as error:
        raise ConfigError(f"the Linux guest cannot be built: {error}", hint=_HINT) from error
    except OSError as error:
        raise ConfigError(
            f"the Linux guest cannot be built in {entry.parent}: {error.strerror or error}",
            hint="set XDG_CACHE_HOME to a writable directory with 400 MB of free space",
        ) from error
    return entry / DISK_FILE


def _entry(recipe: Recipe) -> Path:
    """Return a recipe's cache directory. The key includes the C library, because entries contain host programs."""
    key = hashlib.sha256(msgspec.json.encode([recipe, platform.libc_ver()])).hexdigest()[:16]
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(home).absolute() / "plasmacloud" / "guests" / f"{recipe.name}-{key}"


@contextlib.contextmanager
def _locked(path: Path, progress: Callable[[str], None]) -> Iterator[None]:
    deadline = time.monotonic() + _LOCK_S
    announced = False
    with path.open("a") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline:
                raise ConfigError(f"another process has held {path} for {_LOCK_S / 60:.0f} minutes")
            if not announced:
                progress("waiting for another process that is building the Linux guest")
                announced = True
            time.sleep(0.1)
        yield


def _build_entry(recipe: Recipe, entry: Path, progress: Callable[[str], None]) -> None:
    work = entry.parent / "build"
    shutil.rmtree(work, ignore_errors=True)  # A build that was killed could not clean up.
    try:
        output = work / "output"
        output.mkdir(parents=True)
        build(recipe, work, output, progress)
        (output / DISK_FILE).chmod(0o444)
        for path in (*output.rglob("*"), output):
            if not path.is_symlink():
                descriptor = os.open(path, os.O_RDONLY)
                try:
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)
        shutil.rmtree(entry, ignore_errors=True)  # The image may have been deleted from it.
        output.rename(entry)
        sync_directory(entry.parent)
    finally:
        shutil.rmtree(work, ignore_errors=True)
