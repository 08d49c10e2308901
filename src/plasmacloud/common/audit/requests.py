"""Around an HTTP application whose callers have identities: what they change, and what they are refused, is recorded.

The guard of identities says who calls and which action it is. Where that is not enough, such as at a login, the service
says it in better words (`describe`).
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
"""So that what makes a change deep inside of a service need not be told from where it was ordered."""


def describe(who: str, what: str) -> None:
    """Of the request that is under way, where the guard does not know it."""
    scope = _request.get()
    if scope is not None:
        scope["state"][_DESCRIBED] = (who, what)


def with_origin(event: Event) -> Event:
    """The event, with where the request that is under way came from. For those who write it themselves."""
    scope = _request.get()
    return event if scope is None else _with_origin(event, scope)


def mark_recorded() -> None:
    """The change of the request that is under way is in the log."""
    scope = _request.get()
    if scope is not None:
        scope["state"][_RECORDED] = True


def judge(method: str, status: int, *, known: bool, may_be_done: bool) -> AuditOutcome | None:
    """How an answered request is recorded; None: not at all.

    ``known``: whose it is. ``may_be_done``: the answer does not rule out that it was.
    """
    if status in (401, 403):
        return AuditOutcome.REFUSED
    if method in ("GET", "HEAD") or not known:
        return None
    if status < 400:
        return AuditOutcome.DONE
    return AuditOutcome.FAILED if may_be_done else AuditOutcome.REFUSED


class AuditedRequests:
    """A change is answered when it is in the log."""

    def __init__(self, app: ASGIApp, audit: Audit) -> None:
        self._app = app
        self._audit = audit

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """As ASGI has it."""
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
