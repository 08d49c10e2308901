"""The check that a store's data directory is the one it used before, and the record of the stores that it replaces.

An empty directory at a known path is an unmounted disk until the operator declares it a replacement. The exception is a
directory that was deleted from a parent directory that is still there: unmounting a disk cannot have that effect.
"""

import contextlib
import os
from pathlib import Path

import msgspec

from plasmacloud.base.files.durable_file import create_directory_durably
from plasmacloud.base.files.identity import claim
from plasmacloud.flaredb.records import KnownStore, RegionMap, store_of


def claim_directory(path: Path, known: KnownStore | None) -> str:
    """Return the identity of the data directory, creating it if it is new. May raise `WrongDirectoryError`."""
    remembered = "" if known is None or known.path != _text(path) else known.identity
    if known is not None and known.parent and not os.path.lexists(path) and known.parent == _fingerprint(path.parent):
        remembered = ""
    if not remembered:
        with contextlib.suppress(OSError):  # `claim` reports the error
            create_directory_durably(path, mode=0o700)
    return claim(path, remembered, what="FlareDB data directory")


def remember(now: RegionMap, known: KnownStore | None, path: Path, identity: str, store: int) -> bytes:
    """Return the new `KnownStore` record. It names the earlier stores of this name that still have replicas."""
    hosts = {store_of(member) for _, region in now.regions() for member in region.members}
    earlier = () if known is None else (*known.replaces, known.id)
    inside = not path.is_symlink() and not path.is_mount()
    parent = _fingerprint(path.parent) if inside else ""
    replaces = tuple(each for each in earlier if each in hosts and each != store)
    return msgspec.json.encode(
        KnownStore(id=store, path=_text(path), identity=identity, parent=parent, replaces=replaces)
    )


def _text(path: Path) -> str:
    return os.fsencode(os.path.normpath(path)).decode(errors="backslashreplace")


def _fingerprint(directory: Path) -> str:
    """Identify a directory by its file system and inode, or return an empty string if that is not possible."""
    with contextlib.suppress(OSError):
        if file_system := os.statvfs(directory).f_fsid:
            return f"{file_system}:{directory.stat().st_ino}"
    return ""
