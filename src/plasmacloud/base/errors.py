"""The root of every error that PlasmaCloud raises on purpose.

An operator reads the message; a script reads the exit code. A message says what happened, to what, and what to do.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum


class ExitCode(IntEnum):
    """Exit codes of ``plasma``. They are part of the interface and do not change."""

    OK = 0
    FAILED = 1  # the command ran and the answer is no: key not found, scenario failed, comparison false
    USAGE = 2  # wrong flags or arguments
    NOT_EXECUTED = 3  # the request failed and certainly changed nothing
    OUTCOME_UNKNOWN = 4  # the request may or may not have been executed
    UNAVAILABLE = 5  # no endpoint answers, or the cluster has no quorum
    CONFIG = 6  # configuration or data directory refused
    STORAGE = 7  # disk full, failed fsync, corruption
    UNREADABLE = 8  # an input file is malformed, or contains nothing to check
    INCOMPLETE = 9  # partly done; the rest is unchanged
    INTERRUPTED = 130  # stopped by the user


class PlasmaError(Exception):
    """Base of all expected errors. ``hint`` tells the operator what to do about it."""

    exit_code: ExitCode = ExitCode.FAILED

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        super().__init__(message)
        self.hint = hint


class ConfigError(PlasmaError):
    """A setting, an address or a data directory cannot be used."""

    exit_code = ExitCode.CONFIG


class StorageError(PlasmaError):
    """A disk operation failed, or the data read back is corrupt."""

    exit_code = ExitCode.STORAGE


@contextmanager
def reported_as(
    kind: type[PlasmaError], context: str, *caught: type[Exception], hint: str | None = None
) -> Iterator[None]:
    """Turn the ``caught`` errors of a block into a ``kind`` whose message is "CONTEXT: ERROR".

    By default, it catches `OSError` and quotes only the system's reason, because ``context`` names the file.
    """
    errors = caught or (OSError,)
    try:
        yield
    except errors as error:
        reason = error.strerror if isinstance(error, OSError) and not caught else None
        raise kind(f"{context}: {reason or error}", hint=hint) from error
