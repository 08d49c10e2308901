"""ASGI middleware that records changes and denied requests in the audit log.

The identity guard supplies the caller and the action. Where it cannot, such as for a login, the service calls
`describe`.
"""

import time
from contextvars import ContextVar
from typing import Any, Final

import msgspec
from litestar.enums import ScopeType
from litestar.types import ASGIApp, HTTPScope, Message, Receive, Scope, Send

from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.authorization.guard import about_of, caller_of
from plasmacloud.common.authorization.secret_tokens import without_secrets
from plasmacloud.common.http_api.problems import ProblemOutcome, problem_of

_MOST_CHARS: Final = 200
_DESCRIBED: Final = "plasma.audit-described"
_RECORDED: Final = "plasma.audit-recorded"
_request: ContextVar[HTTPScope | None] = ContextVar("audited request", default=None)
"""The current request, so that code deep inside a service can log its origin without being passed it."""


def describe(who: str, what: str) -> None:
    """Set the caller and action of the current request, for cases that the guard cannot know."""
    scope = _request.get()
    if scope is not None:
        scope["state"][_DESCRIBED] = (who, what)


def with_origin(event: Event) -> Event:
    """Add the current request's origin to an event, for callers that write the event themselves."""
    scope = _request.get()
    return event if scope is None else _with_origin(event, scope)


def mark_recorded() -> None:
    """Mark the current request's change as already logged."""
    scope = _request.get()
    if scope is not None:
        scope["state"][_RECORDED] = True


def judge(method: str, status: int, *, known: bool, may_be_done: bool) -> AuditOutcome | None:
    """Return the outcome to record for a response, or None if the request is not audited.

    ``known`` says whether the caller is identified, and ``may_be_done`` whether a failed request may have been
    executed.
    """
    if status in (401, 403):
        return AuditOutcome.REFUSED
    reads = method in ("GET", "HEAD") and status != 101  # Status 101 opens a WebSocket, such as a VM's console.
    if reads or not known:
        return None
    if status < 400:
        return AuditOutcome.DONE
    return AuditOutcome.FAILED if may_be_done else AuditOutcome.REFUSED


class AuditedRequests:
    """Middleware that audits requests, and holds back the response to a change until it is logged."""

    def __init__(self, app: ASGIApp, audit: Audit) -> None:
        self._app = app
        self._audit = audit

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != ScopeType.HTTP:
            await self._app(scope, receive, send)
            return
        request = scope

        async def send_recorded(message: Message) -> None:
            if message["type"] == "http.response.start":
                await self._record(request, message["status"])
            await send(message)

        before = _request.set(request)
        try:
            await self._app(scope, receive, send_recorded)
        finally:
            _request.reset(before)

    async def _record(self, scope: HTTPScope, status: int) -> None:
        state: dict[str, Any] = scope["state"]
        caller, problem, described = caller_of(scope), problem_of(scope), state.get(_DESCRIBED)
        if described is None and state.get(_RECORDED):
            return
        may_be_done = status >= 500 and (problem is None or problem.outcome is ProblemOutcome.UNKNOWN)
        known = caller is not None or described is not None
        outcome = judge(scope["method"], status, known=known, may_be_done=may_be_done)
        if outcome is None:
            return
        who, what = described or ("" if caller is None else caller.name, about_of(scope))
        event = Event(
            at_s=time.time(),
            service=self._audit.service,
            who=who,
            what=_cut(what or _line_of(scope)),
            outcome=outcome,
            why="" if problem is None else _cut(str(problem)),
        )
        event = _with_origin(event, scope)
        if outcome is AuditOutcome.REFUSED:
            self._audit.record_refusal(event)
        else:
            await self._audit.record_change(event)


def _with_origin(event: Event, scope: HTTPScope) -> Event:
    caller, client = caller_of(scope), scope["client"]
    return msgspec.structs.replace(
        event,
        address=client[0] if client else "",
        request=_cut(_line_of(scope)),
        token_id="" if caller is None else caller.token_id,
        request_id=scope["state"]["request_id"],
    )


def _line_of(scope: HTTPScope) -> str:
    return f"{scope['method']} {scope['path']}"


def _cut(text: str) -> str:
    return without_secrets(text)[:_MOST_CHARS]
