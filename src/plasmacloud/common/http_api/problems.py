"""Reports every error of an HTTP API as a problem document (RFC 9457).

``type`` is stable, so programs should match on it. ``outcome`` is ``not-executed``, or ``unknown`` if the request may
have been executed. ``request_id`` identifies the request in the log and in the audit table.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from litestar import Request, Response
from litestar.exceptions import HTTPException
from litestar.openapi.datastructures import ResponseSpec
from litestar.types import Scope

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import (
    CONFLICT,
    FORBIDDEN,
    INTERNAL,
    INVALID,
    METHOD,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    STORE,
    UNAUTHENTICATED,
    Problem,
    ProblemKind,
    ProblemOutcome,
)
from plasmacloud.base.units import format_size
from plasmacloud.base.validation import InvalidValue, explain

MEDIA_TYPE = "application/problem+json"
_PROBLEM = "plasma.problem"

log = get_logger("api")


_BY_STATUS = {kind.status: kind for kind in (INVALID, UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, METHOD)}


class ProblemDocument(msgspec.Struct, frozen=True):
    """An error response. Some types have additional members, such as ``leader_url``.

    If one value is invalid, ``field`` names it, and ``rule`` says what is allowed, with units for people.
    """

    type: str
    title: str
    status: int
    detail: str
    outcome: ProblemOutcome
    request_id: str
    hint: str | None = None
    field: str | None = None
    rule: str | None = None


def refusals(*kinds: ProblemKind) -> dict[int, ResponseSpec]:
    """Describe a route's error responses for the OpenAPI document. Every route can report an invalid request."""
    by_status: dict[int, list[str]] = {}
    for kind in (INVALID, *kinds):
        by_status.setdefault(kind.status, []).append(f"{kind.title} ({kind.name})")
    return {
        status: ResponseSpec(
            ProblemDocument, generate_examples=False, description="; ".join(titles), media_type=MEDIA_TYPE
        )
        for status, titles in by_status.items()
    }


def request_id_of(request: "Request[Any, Any, Any]") -> str:
    """Return the ID that `request_ids.IdentifiedRequests` assigned to this request."""
    return str(request.scope["state"].get("request_id", ""))


def problem_of(scope: Scope) -> "Problem | None":
    """Return the problem that this request was answered with, or None if it succeeded."""
    problem = scope["state"].get(_PROBLEM)
    assert problem is None or isinstance(problem, Problem)
    return problem


def answer_problem(request: "Request[Any, Any, Any]", error: Problem) -> "Response[dict[str, Any]]":
    """Turn a `Problem` into its response."""
    request.scope["state"][_PROBLEM] = error
    headers = {"WWW-Authenticate": "Bearer"} if error.kind is UNAUTHENTICATED else {}
    body = error.document(request_id_of(request))
    return Response(body, status_code=error.kind.status, media_type=MEDIA_TYPE, headers=headers)


def answer_refusals(
    kinds: Mapping[type[PlasmaError], ProblemKind],
) -> "Callable[[Request[Any, Any, Any], PlasmaError], Response[dict[str, Any]]]":
    """Return an exception handler for service errors. Refusals that are not in ``kinds`` are conflicts."""

    def answer(request: "Request[Any, Any, Any]", error: PlasmaError) -> "Response[dict[str, Any]]":
        if error.exit_code is ExitCode.OUTCOME_UNKNOWN:
            return answer_store_problem(request, error)
        return answer_problem(request, Problem(kinds.get(type(error), CONFLICT), str(error), hint=error.hint))

    return answer


def answer_store_problem(request: "Request[Any, Any, Any]", error: PlasmaError) -> "Response[dict[str, Any]]":
    """Turn an error of the store's client into a response that says whether the write may have been executed."""
    if error.exit_code is ExitCode.OUTCOME_UNKNOWN:
        hint = "read the current state before you retry"
        return answer_problem(request, Problem(OUTCOME_UNKNOWN, str(error), hint=hint, outcome=ProblemOutcome.UNKNOWN))
    return answer_problem(request, Problem(STORE, str(error), hint=error.hint))


def answer_http_exception(request: "Request[Any, Any, Any]", error: HTTPException) -> "Response[dict[str, Any]]":
    """Turn a framework error, such as an unknown path or an undecodable body, into a problem document."""
    if error.status_code >= 500:
        return answer_defect(request, error)
    if isinstance(cause := error.__cause__, msgspec.ValidationError) and not _lacks_body(request):
        return answer_problem(request, invalid_problem(_invalid_parameter(str(cause), request)))
    kind = _BY_STATUS.get(error.status_code) or ProblemKind("invalid-request", error.status_code, INVALID.title)
    return answer_problem(request, Problem(kind, _explain(error, request)))


def invalid_problem(error: InvalidValue) -> Problem:
    """Return the problem with which a client can name the field in its own terms."""
    return Problem(INVALID, str(error), hint=error.hint, field=error.field, rule=error.rule)


def _invalid_parameter(error: str, request: "Request[Any, Any, Any]") -> InvalidValue:
    """Explain an error in a handler's arguments, whose path begins with the argument. ``data`` is the body."""
    found = re.search(r" - at (?:`key` in )?`\$(\.(\w+))", error)
    if found is None:
        return explain(error, Any)
    handler, name = request.route_handler, found[2]
    annotation = handler.signature_model.__annotations__.get(name, Any)
    parameter = handler.parsed_fn_signature.parameters.get(name)
    key = "" if name == "data" else getattr(parameter and parameter.kwarg_definition, "name", None) or name
    invalid = explain(error[: found.start(1)] + error[found.end(1) :], annotation, key)
    if invalid.field:
        return invalid
    is_object = not error.startswith("Expected `object")
    return InvalidValue("", f"the request {invalid.rule if is_object else 'needs a JSON object as its body'}")


def _lacks_body(request: "Request[Any, Any, Any]") -> bool:
    scope: dict[str, Any] = dict(request.scope)  # For an unknown path, it has no handler.
    takes_body = "route_handler" in scope and "data" in scope["route_handler"].parsed_fn_signature.parameters
    return takes_body and request.headers.get("content-length", "0") == "0"


def _explain(error: HTTPException, request: "Request[Any, Any, Any]") -> str:
    if error.status_code == 404:
        return f"there is no resource at {request.url.path}"
    if error.status_code == 405:
        return f"{request.method} is not allowed at {request.url.path}"
    if error.status_code == 413 and (limit_bytes := request.route_handler.resolve_request_max_body_size()):
        return f"the request body is larger than the limit of {format_size(limit_bytes)}"
    if _lacks_body(request):
        return "the request needs a JSON object as its body"
    return error.detail


def answer_defect(request: "Request[Any, Any, Any]", error: Exception) -> "Response[dict[str, Any]]":
    """Log an unexpected exception with its traceback, and respond with an internal server error."""
    log.error("defect", request_id=request_id_of(request), path=request.url.path, exc_info=error)
    problem = Problem(
        INTERNAL, type(error).__name__, outcome=ProblemOutcome.UNKNOWN, hint="the server's log has the traceback"
    )
    return answer_problem(request, problem)
