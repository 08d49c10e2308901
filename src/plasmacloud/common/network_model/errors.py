"""Errors for rejected network requests. When one is raised, nothing has been changed."""

import difflib
from collections.abc import Iterable

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.identity.projects import project_of, short_name


class NetworkError(PlasmaError):
    """The request conflicts with the current state of the networks."""

    exit_code = ExitCode.NOT_EXECUTED


class InvalidNetwork(NetworkError):
    """The request is invalid, regardless of the current state."""


class UnknownName(NetworkError):
    """The named resource does not exist."""

    exit_code = ExitCode.FAILED

    def __init__(self, kind: str, name: str, known: Iterable[str]) -> None:
        own = {short_name(each): each for each in known if project_of(each) == project_of(name)}
        close = [own[each] for each in difflib.get_close_matches(short_name(name), own, n=1)]
        hint = f"did you mean {close[0]!r}?" if close else "see `plasma network list`"
        super().__init__(f"there is no {kind} {name!r}", hint=hint)
