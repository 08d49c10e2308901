"""Turns PostgreSQL's failure output into actionable errors."""

import re
from collections.abc import Iterator

from plasmacloud.base.errors import ConfigError, PlasmaError, StorageError

_TOLD = re.compile(r"(?:FATAL|PANIC|ERROR|[a-z_]+: error|[a-z_]+: fatal|^initdb(?=: could not)):\s+(.+)")
_KNOWN_LINES = 3


class PostgresError(PlasmaError):
    """A PostgreSQL server or one of its programs failed."""


class PostgresUnavailable(ConfigError):
    """There is no PostgreSQL that can be run here."""


class PortTaken(ConfigError):
    """Another process is listening on the server's port."""


class DiskFull(StorageError):
    """The data directory's file system is full."""


def explain(what: str, output: str) -> PlasmaError:
    """Return the error that matches a failed program's output. ``what`` starts the message."""
    if "No space left on device" in output or "Disk quota exceeded" in output:
        return DiskFull(
            f"{what}: the disk is full", hint="free space, or put the data directory on another file system"
        )
    if "Address already in use" in output:
        return PortTaken(f"{what}: its port is taken", hint="stop the process using it, or choose another port")
    if "cannot be run as root" in output or "execution of the PostgreSQL server is not permitted" in output:
        return PostgresUnavailable(f"{what}: PostgreSQL does not run as root", hint="run as another user")
    said = list(_complaints(output))
    return PostgresError(f"{what}: {'; '.join(said[-_KNOWN_LINES:]) or 'no reason given'}")


def _complaints(output: str) -> Iterator[str]:
    """Yield the error messages in the output, without timestamps and PIDs."""
    for line in output.splitlines():
        match = _TOLD.search(line)
        if match is not None:
            yield match[1]
