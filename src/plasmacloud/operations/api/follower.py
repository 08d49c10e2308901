"""The command that follows a long request, and the lines in which a server reports to it."""

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

PROGRESS_LINES: Final = "application/x-ndjson"
SCOPE_KEY: Final = "plasma.follower"


class Follower(NamedTuple):
    """``say`` receives progress and remarks, and ``show`` the results that are known before the request ends.

    ``token_file`` opens FlareDB for a command that serves its own request. It is never sent to a server.
    """

    say: Callable[[str], None] = lambda _text: None
    show: Callable[[str], None] = lambda _text: None
    token_file: Path | None = None


class ProgressLine(msgspec.Struct, omit_defaults=True):
    """A text for the follower or, in the last line, the status and the body of the response."""

    say: str = ""
    show: str = ""
    status: int = 0
    body: msgspec.Raw = msgspec.Raw()
