"""Serves ``POST /ec2`` and ``POST /ec2/PROJECT`` in front of the HTTP API: authenticates, dispatches and audits."""

import re
import time
from dataclasses import dataclass, field
from typing import Final

from litestar.enums import ScopeType
from litestar.types import ASGIApp, HTTPScope, Receive, Scope, Send

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.details import with_notes
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.requests import discloses
from plasmacloud.common.audit.writer import UNRECORDED, Audit
from plasmacloud.common.http_api.guard import actor_for
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.common.tasks.changes import note_change, record_changes
from plasmacloud.common.tasks.origin import Origin, set_origin
from plasmacloud.identity.projects import PROJECT_PATTERN, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.identity.request_notes import RequestNotes, taking_notes
from plasmacloud.identity.verifier import Caller, Verifier
from plasmacloud.vmc.ec2 import image_parameters
from plasmacloud.vmc.ec2.actions import ACTIONS, ENTRY, is_read_only
from plasmacloud.vmc.ec2.authentication import Connect, identify, read_claim, read_key
from plasmacloud.vmc.ec2.call import Call, digest_of
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, translate
from plasmacloud.vmc.ec2.jobs import Jobs
from plasmacloud.vmc.ec2.query import (
    VERSION,
    parse_form,
    parse_parameters,
    render_error,
    render_identity,
    render_response,
)
from plasmacloud.vmc.ec2.view import read_view

MAX_BODY_BYTES: Final = 256 * 1024
_PATH: Final = re.compile(rf"/ec2(?:/({PROJECT_PATTERN}))?/?")
_AUDITED_CHARS: Final = 200
_MAX_IAM_LAG_S: Final = 60.0

log = get_logger("ec2")


@dataclass
class _Request:
    """What is known about a request so far, for the logs."""

    scope: HTTPScope
    project: str = DEFAULT_PROJECT
    action: str = ""
    caller: Caller | None = None
    call: Call | None = None
    notes: RequestNotes = field(default_factory=RequestNotes)
    intent: str = ""
    ssm_target: str = ""


class Ec2Api:
    """An ASGI application that answers EC2 requests, and passes all others on to ``others``.

    ``connect`` is needed only if LightningStor keeps the access keys in a separate store.
    """

    def __init__(
        self,
        others: ASGIApp,
        client: Client,
        verifier: Verifier | None,
        audit: Audit | None,
        pool_tls: TlsFiles | None = None,
        connect: Connect | None = None,
    ) -> None:
        self._others, self._client, self._verifier, self._audit = others, client, verifier, audit
        self._pool_tls, self._connect = pool_tls, connect
        self._identified = IdentifiedRequests(self._answer, lambda *_: None)
        self.jobs = Jobs()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_ec2 = scope["type"] == ScopeType.HTTP and scope["path"].split("/")[1:2] == ["ec2"]
        await (self._identified if is_ec2 else self._others)(scope, receive, send)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["type"] == ScopeType.HTTP
        request, request_id, error = _Request(scope), scope["state"]["request_id"], None
        try:
            with taking_notes(request.notes):
                body = await self._execute(request, receive)
        except PlasmaError as refusal:
            error = translate(refusal)
        except Exception as defect:
            log.error("an EC2 request failed", exc_info=defect, action=request.action, request_id=request_id)
            error = Ec2Error(
                "InternalError", "internal error; the request may have been executed; see the server's log"
            )
        if not await self._record(request, error):
            error = Ec2Error("InternalError", UNRECORDED)
        if error is not None:
            body = image_parameters.render_error(error) if request.ssm_target else render_error(error, request_id)
        content_type = image_parameters.CONTENT_TYPE if request.ssm_target else b"text/xml;charset=UTF-8"
        headers = [(b"content-type", content_type), (b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": error.status if error else 200, "headers": headers})
        await send({"type": "http.response.body", "body": body, "more_body": False})

    async def _execute(self, request: _Request, receive: Receive) -> bytes:
        scope, verifier = request.scope, self._verifier
        path = _PATH.fullmatch(scope["path"])
        if path is None or scope["method"] != "POST" or scope["query_string"]:
            raise Ec2Error("InvalidRequest", "send a form by POST to /ec2 or /ec2/PROJECT, without a query string")
        if verifier is None:
            raise Ec2Error("AuthFailure", "the EC2 API needs IAM; start this server with --iam")
        request.project = path[1] or DEFAULT_PROJECT
        body = await _read_body(receive)
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        request.ssm_target = headers.get(image_parameters.TARGET_HEADER, "")
        is_sts = b"Action=GetCallerIdentity" in body.split(b"&")
        service = "ssm" if request.ssm_target else "sts" if is_sts else "ec2"
        claim = read_claim(scope["path"], headers, body, time.time(), service)
        key = await read_key(self._client, self._connect, claim.access_key)
        if verifier.stale_s > _MAX_IAM_LAG_S:  # The store has just answered, so the mirror should be current.
            raise Ec2Error("Unavailable", "this server's copy of the IAM data is out of date; try again")
        request.caller = identify(claim, key, verifier)
        if request.ssm_target:
            return image_parameters.get_parameter(request.ssm_target, body)
        if is_sts:
            return render_identity(request.project, request.caller.name, scope["state"]["request_id"])

        form = parse_form(body)
        request.action, dry_run = form.get("Action", "")[:80], form.pop("DryRun", "false")
        if (action := ACTIONS.get(request.action)) is None:
            raise Ec2Error("InvalidAction", f"the action {request.action!r} is not supported by this server")
        if form.pop("Version", VERSION) != VERSION:
            raise invalid(f"Version must be {VERSION}")
        if dry_run not in ("true", "false"):
            raise invalid("DryRun must be true or false")
        request.notes.dry_run = dry_run == "true"
        actor = actor_for(verifier, request.caller)
        set_origin(Origin(actor.name, "ec2"))
        actor.require_in(ENTRY, request.project)
        if request.project not in (DEFAULT_PROJECT, *verifier.directory.projects):
            raise invalid(f"the project {request.project!r} in the endpoint's URL does not exist")
        asked = parse_parameters({name: it for name, it in form.items() if name != "Action"}, action.parameters)
        view = await read_view(self._client, request.project, actor)
        request.call = Call(
            client=self._client,
            actor=actor,
            view=view,
            region=claim.region,
            digest=digest_of(form),
            dry_run=dry_run == "true",
            needs=action.needs,
            may_need=action.may_need,
            jobs=self.jobs,
            pool_tls=self._pool_tls,
        )
        if is_read_only(request.action):
            request.call.authorize()
        elif self._audit is not None and not request.call.dry_run:
            request.intent = await self._audit.begin(_event(request, self._audit.service, None))
        try:
            result = await action.handler(request.call, asked)
            if not (is_read_only(request.action) or request.call.dry_run or request.notes.is_in_history):
                note_change("ec2", request.project, "project", request.action)
        finally:
            await record_changes(self._client, request.notes)
        return render_response(request.action, scope["state"]["request_id"], result)

    async def _record(self, request: _Request, error: Ec2Error | None) -> bool:
        """Log and audit a request as the HTTP API does. Return whether its response may be sent."""
        scope, caller, code = request.scope, request.caller, error.code if error else ""
        who, request_id = caller.name if caller else "", scope["state"]["request_id"]
        changes = request.action in ACTIONS and not is_read_only(request.action)
        unsupported = code in ("InvalidAction", "UnknownParameter")
        say = log.warning if unsupported else log.info if changes else log.debug
        say(
            "request",
            action=request.action,
            user=who,
            request_id=request_id,
            **({"error": str(error)} if error else {}),
        )
        denied = code in ("AuthFailure", "UnauthorizedOperation")
        if self._audit is None or not (changes or denied or discloses(request.notes)):
            return True
        event = _event(request, self._audit.service, None if code == "DryRunOperation" else error)
        if event.outcome is not AuditOutcome.REFUSED:
            return await self._audit.record_change(event, request.intent)
        self._audit.record_refusal(event)
        await self._audit.withdraw(request.intent)
        return True


def _event(request: _Request, service: str, error: Ec2Error | None) -> Event:
    scope, caller = request.scope, request.caller
    failed = AuditOutcome.FAILED if error and error.code == "InternalError" else AuditOutcome.REFUSED
    names = ",".join(map(short_name, request.call.about if request.call else ()))
    event = Event(
        at_s=time.time(),
        service=service,
        who=caller.name if caller else "",
        what=f"ec2:{request.action} {request.project}{names and '/'}{names}"[:_AUDITED_CHARS],
        outcome=failed if error else AuditOutcome.DONE,
        address=scope["client"][0] if scope["client"] else "",
        why=str(error or "")[:_AUDITED_CHARS],
        request=f"POST {scope['path']}"[:_AUDITED_CHARS],
        token_id=caller.token_id if caller else "",
        request_id=scope["state"]["request_id"],
    )
    return with_notes(event, request.notes)


async def _read_body(receive: Receive) -> bytes:
    body = b""
    while (message := await receive())["type"] == "http.request":
        body += message.get("body", b"")
        if len(body) > MAX_BODY_BYTES:
            raise Ec2Error("InvalidRequest", f"a request can have at most {MAX_BODY_BYTES >> 10} KiB")
        if not message.get("more_body"):
            return body
    raise Ec2Error("InvalidRequest", "the connection was closed before the request was complete")
