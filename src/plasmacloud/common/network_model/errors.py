"""What is refused about networks. Nothing has changed then."""

import difflib
from collections.abc import Iterable

from plasmacloud.base.errors import ExitCode, PlasmaError


class NetworkError(PlasmaError):
    """As things are, it cannot be done."""

    exit_code = ExitCode.NOT_EXECUTED


class InvalidNetwork(NetworkError):
    """It could not be done in any cloud."""


class UnknownName(NetworkError):
    """There is no such thing."""

    exit_code = ExitCode.FAILED

    def __init__(self, kind: str, name: str, known: Iterable[str]) -> None:
        close = difflib.get_close_matches(name, known, n=1)
        hint = f"did you mean {close[0]!r}?" if close else "see `plasma network list`"
        super().__init__(f"there is no {kind} {name!r}", hint=hint)
