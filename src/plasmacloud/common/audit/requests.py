"""ASGI middleware that records changes and denied requests in the audit log.

The identity guard supplies the caller, and the request's permission checks name the action and its objects. Where there
are none, such as for a login, the service calls `describe`.
"""

import time
from contextvars import ContextVar
from typing import Any, Final

import msgspec
from litestar.enums import ScopeType
from litestar.types import ASGIApp, HTTPScope, Message, Receive, Scope, Send

from plasmacloud.base.problems import OUTCOME_UNKNOWN, STORE, Problem, ProblemOutcome
from plasmacloud.client import ClientError
from plasmacloud.common.audit.details import shortened, with_notes
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.writer import UNRECORDED, Audit
from plasmacloud.common.http_api.guard import about_of, caller_of
from plasmacloud.common.http_api.problems import MEDIA_TYPE, problem_of
from plasmacloud.identity.request_notes import RequestNotes, taking_notes

_READS: Final = ("GET", "HEAD")
_DISCLOSING: Final = ("vm.export", "vm.read-cloud-init")
"""The actions that read disks or secrets, which are audited like changes."""
_IN_STORE: Final = ("vm.", "image.", "network.", "backup.", "quota.", "host.", "cluster.")
"""The prefixes of the actions that need the store anyway, so that an intent costs them no availability."""
_INTENT: Final = "plasma.audit-intent"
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


def discloses(notes: RequestNotes) -> bool:
    """Return whether a request reads a disk or a secret."""
    return any(check.partition(" ")[0] in _DISCLOSING for check in notes.checks)


def judge(method: str, status: int, *, known: bool, may_be_done: bool, disclosing: bool = False) -> AuditOutcome | None:
    """Return the outcome to record for a response, or None if the request is not audited.

    ``known`` says whether the caller is identified, and ``may_be_done`` whether a failed request may have been
    executed.
    """
    if status in (401, 403):
        return AuditOutcome.REFUSED
    reads = method in _READS and status != 101  # Status 101 opens a WebSocket, such as a VM's console.
    if (reads and not disclosing) or not known:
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
        request, notes, withheld = scope, RequestNotes(), False

        async def store_intent(action: str) -> None:
            if action in _DISCLOSING or (request["method"] not in _READS and action.startswith(_IN_STORE)):
                try:
                    request["state"][_INTENT] = await self._audit.begin(
                        self._event(request, notes, AuditOutcome.FAILED)
                    )
                except ClientError as error:
                    raise Problem(STORE, str(error), hint=error.hint) from error

        async def send_recorded(message: Message) -> None:
            nonlocal withheld
            if message["type"] == "http.response.start" and not await self._record(request, notes, message["status"]):
                withheld = True
                await _send_unrecorded(request, send)
            if not withheld:
                await send(message)

        notes.on_admission = store_intent
        before = _request.set(request)
        try:
            with taking_notes(notes):
                await self._app(scope, receive, send_recorded)
        finally:
            _request.reset(before)

    async def _record(self, scope: HTTPScope, notes: RequestNotes, status: int) -> bool:
        """Record a request if it is audited, and return whether its response may be sent."""
        state: dict[str, Any] = scope["state"]
        problem, intent = problem_of(scope), state.get(_INTENT, "")
        if _DESCRIBED not in state and state.get(_RECORDED):
            return True
        may_be_done = status >= 500 and (problem is None or problem.outcome is ProblemOutcome.UNKNOWN)
        known = caller_of(scope) is not None or _DESCRIBED in state
        outcome = judge(scope["method"], status, known=known, may_be_done=may_be_done, disclosing=discloses(notes))
        if outcome is AuditOutcome.REFUSED:
            self._audit.record_refusal(self._event(scope, notes, outcome))
            await self._audit.withdraw(intent)
        elif outcome is not None:
            return await self._audit.record_change(self._event(scope, notes, outcome), intent)
        return True

    def _event(self, scope: HTTPScope, notes: RequestNotes, outcome: AuditOutcome) -> Event:
        caller, problem = caller_of(scope), problem_of(scope)
        first_check = next(iter(notes.checks), about_of(scope))
        who, what = scope["state"].get(_DESCRIBED) or ("" if caller is None else caller.name, first_check)
        event = Event(
            at_s=time.time(),
            service=self._audit.service,
            who=who,
            what=shortened(what or _line_of(scope)),
            outcome=outcome,
            why="" if problem is None else shortened(str(problem)),
        )
        return with_notes(_with_origin(event, scope), notes)


async def _send_unrecorded(scope: HTTPScope, send: Send) -> None:
    hint = "read the current state before you retry"
    problem = Problem(OUTCOME_UNKNOWN, UNRECORDED, hint=hint, outcome=ProblemOutcome.UNKNOWN)
    body = msgspec.json.encode(problem.document(scope["state"]["request_id"]))
    headers = [(b"content-type", MEDIA_TYPE.encode()), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": problem.kind.status, "headers": headers})
    await send({"type": "http.response.body", "body": body, "more_body": False})


def _with_origin(event: Event, scope: HTTPScope) -> Event:
    caller, client = caller_of(scope), scope["client"]
    return msgspec.structs.replace(
        event,
        address=client[0] if client else "",
        request=shortened(_line_of(scope)),
        token_id="" if caller is None else caller.token_id,
        request_id=scope["state"]["request_id"],
    )


def _line_of(scope: HTTPScope) -> str:
    return f"{scope['method']} {scope['path']}"
