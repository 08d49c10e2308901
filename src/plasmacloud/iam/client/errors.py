"""Errors of requests to identity and election servers, with exit codes that state whether a request was executed."""

from collections.abc import Mapping
from typing import Any

from plasmacloud.base.errors import ExitCode, PlasmaError

_PROBLEM = "urn:plasma:problem:"


class Refused(PlasmaError):
    """A server rejected the request. ``document`` is its problem document, and ``kind`` the last part of its type."""

    def __init__(self, where: str, status: int, document: Mapping[str, Any]) -> None:
        self.kind = str(document.get("type", "")).removeprefix(_PROBLEM)
        self.document = document
        said = document.get("detail") or document.get("title") or f"status {status}"
        super().__init__(f"{where}: {said}", hint=document.get("hint"))
        unknown = document.get("outcome") == "unknown" or not self.kind
        self.exit_code = ExitCode.OUTCOME_UNKNOWN if unknown else ExitCode.NOT_EXECUTED


class Unanswered(PlasmaError):
    """No server answered. With ``unknown``, a mutating request was sent and may have been executed."""

    def __init__(self, message: str, *, unknown: bool, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.exit_code = ExitCode.OUTCOME_UNKNOWN if unknown else ExitCode.UNAVAILABLE


class NotLoggedIn(PlasmaError):
    """No usable login is stored on this machine, or a login was denied or not completed."""

    exit_code = ExitCode.NOT_EXECUTED
