"""Errors for rejected network requests. When one is raised, nothing has been changed."""

import difflib
from collections.abc import Iterable

from plasmacloud.base.errors import ExitCode, PlasmaError


class NetworkError(PlasmaError):
    """The request conflicts with the current state of the networks."""

    exit_code = ExitCode.NOT_EXECUTED


class InvalidNetwork(NetworkError):
    """The request is invalid, regardless of the current state."""


class UnknownName(NetworkError):
    """The named resource does not exist."""

    exit_code = ExitCode.FAILED

    def __init__(self, kind: str, name: str, known: Iterable[str]) -> None:
        close = difflib.get_close_matches(name, known, n=1)
        hint = f"did you mean {close[0]!r}?" if close else "see `plasma network list`"
        super().__init__(f"there is no {kind} {name!r}", hint=hint)
