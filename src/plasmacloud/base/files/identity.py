"""The identity of a data directory, which tells an unmounted disk from a new one.

A directory holds a marker file with a random identity, and its service remembers that identity somewhere else. If the
path later has no marker or a different one, its disk is probably not mounted, and the service refuses to use it until
the operator has called `accept_replacement`. A path that nobody remembers is adopted, with or without data in it.
"""

import hashlib
import os
import secrets
import shlex
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory, write_durably

MARKER: Final = ".plasma-identity"


class WrongDirectoryError(ConfigError):
    """A known path does not hold the directory that it held before."""


class _Marker(msgspec.Struct, frozen=True, omit_defaults=True):
    identity: str
    accepted: bool = False
    """The operator has declared this directory a replacement, and no service has seen it since."""
    replaces: str = ""
    """The identity that this directory replaced, for the other machines that mount it and still remember that one."""


def claim(directory: Path, known: str, *, what: str) -> str:
    """Check a directory against its remembered identity, and return the identity to remember from now on.

    Call this before anything else creates or writes the directory. ``known`` is empty for a path that is not
    remembered; the directory and its marker are then created if necessary. ``what`` names the directory in errors,
    such as "pool directory". Raises `WrongDirectoryError`, without writing anything, or `ConfigError`.
    """
    with reported_as(ConfigError, f"cannot use the {what} {directory}"):
        marker = _read(directory)
        if marker is None and not known:
            marker = _create(directory)
        if marker is not None and marker.accepted:
            marker = _Marker(marker.identity, replaces=known)
            write_durably(directory / MARKER, msgspec.json.encode(marker))
        if marker is not None and known in ("", marker.identity, marker.replaces):
            return marker.identity
        occupied = directory.is_dir() and any(entry.name != "lost+found" for entry in directory.iterdir())
    found = "is not the one that was used before" if occupied else "was used before and is now empty or missing"
    raise WrongDirectoryError(
        f"the {what} {directory} {found}; its disk is probably not mounted",
        hint=f"mount the disk; if it was replaced, run on that machine: {accept_command(directory)}",
    )


def claim_locally(directory: Path, memory: Path, *, what: str) -> str:
    """Like `claim`, but remember the identity in a file below ``memory``, which should be on another disk."""
    file = memory / hashlib.sha256(os.fsencode(os.path.abspath(directory))).hexdigest()[:32]
    with reported_as(ConfigError, f"cannot record the identity of {directory} in {memory}"):
        known = file.read_text().strip() if file.exists() else ""
        identity = claim(directory, known, what=what)
        if identity != known:
            create_directory_durably(memory)
            write_durably(file, identity.encode())
    return identity


def accept_replacement(directory: Path) -> None:
    """Declare that this directory replaces the one that used to be at its path. Raises `ConfigError`.

    The directory always gets a new identity, so that the disk it replaced is refused if it ever comes back.
    """
    with reported_as(ConfigError, f"cannot write to {directory}"):
        create_directory_durably(directory)
        write_durably(directory / MARKER, msgspec.json.encode(_Marker(secrets.token_hex(16), accepted=True)))
        owner = directory.stat()
        if os.geteuid() == 0 and owner.st_uid != 0:  # The service may run as the directory's owner.
            os.chown(directory / MARKER, owner.st_uid, owner.st_gid)


def accept_command(directory: Path) -> str:
    """Return the command that calls `accept_replacement`."""
    return f"plasma drive replaced {shlex.quote(os.path.abspath(directory))}"


def _read(directory: Path) -> _Marker | None:
    try:
        return msgspec.json.decode((directory / MARKER).read_bytes(), type=_Marker)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def _create(directory: Path) -> _Marker | None:
    """Create the marker. If several machines do that at once in a shared directory, all get the first one's."""
    create_directory_durably(directory)
    draft = directory / f"{MARKER}.{secrets.token_hex(4)}"
    write_durably(draft, msgspec.json.encode(_Marker(secrets.token_hex(16))))
    try:
        os.link(draft, directory / MARKER)
    except OSError:
        if _read(directory) is None:  # The file system has no hard links, or the marker is damaged.
            draft.rename(directory / MARKER)
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(directory)
    return _read(directory)
