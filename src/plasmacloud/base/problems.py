"""The kinds of refusal that APIs report, and the error that carries one.

`common.http_api.problems` turns them into HTTP responses.
"""

from enum import StrEnum
from typing import Any

import msgspec

from plasmacloud.base.errors import PlasmaError

TYPE_PREFIX = "urn:plasma:problem:"


class ProblemOutcome(StrEnum):
    """Whether a failed request may have been executed."""

    NOT_EXECUTED = "not-executed"
    UNKNOWN = "unknown"


class ProblemKind(msgspec.Struct, frozen=True):
    """A problem type with its status code and title."""

    name: str
    status: int
    title: str

    @property
    def type(self) -> str:
        """The URI that identifies this type in a document."""
        return TYPE_PREFIX + self.name


INVALID = ProblemKind("invalid-request", 400, "The request is invalid")
UNAUTHENTICATED = ProblemKind("unauthenticated", 401, "This call needs a token or a client certificate")
FORBIDDEN = ProblemKind("forbidden", 403, "This call is not allowed")
NOT_FOUND = ProblemKind("not-found", 404, "The resource does not exist")
METHOD = ProblemKind("method-not-allowed", 405, "The resource does not support this method")
CONFLICT = ProblemKind("conflict", 409, "The request conflicts with the current state")
CANNOT_UNDO = ProblemKind("cannot-undo", 409, "The data that the request destroys cannot be kept")
KEY_REUSED = ProblemKind("idempotency-key-reused", 422, "The Idempotency-Key was used for a different request")
NOT_SUPPORTED = ProblemKind("not-supported", 501, "The backend does not support this operation")
OUTCOME_UNKNOWN = ProblemKind("outcome-unknown", 503, "The write may or may not have been committed")
STORE = ProblemKind("store-unavailable", 503, "The store does not answer")
INTERNAL = ProblemKind("internal", 500, "Internal server error")


class Problem(PlasmaError):
    """An error that a handler raises to respond with a problem document. ``more`` adds members to the document."""

    def __init__(
        self,
        kind: ProblemKind,
        detail: str,
        *,
        hint: str | None = None,
        outcome: ProblemOutcome = ProblemOutcome.NOT_EXECUTED,
        **more: object,
    ) -> None:
        super().__init__(detail, hint=hint)
        self.kind = kind
        self.outcome = outcome
        self.more = more

    def document(self, request_id: str) -> dict[str, Any]:
        body: dict[str, Any] = {
            "type": self.kind.type,
            "title": self.kind.title,
            "status": self.kind.status,
            "detail": str(self),
            "outcome": str(self.outcome),
            "request_id": request_id,
        }
        if self.hint:
            body["hint"] = self.hint
        return body | self.more
