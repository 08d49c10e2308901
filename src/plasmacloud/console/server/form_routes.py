"""The routes behind dialogs and the search. They change nothing: they tell the browser which API request to send.

The identity service is a separate server, so the requests of its forms are passed on under ``/iam``.
"""

import re
from typing import Annotated, Final
from urllib.parse import quote

import msgspec
from litestar import Response, post, route

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.problems import INVALID, NOT_FOUND, Problem
from plasmacloud.common.audit.requests import mark_recorded
from plasmacloud.common.http_api.guard import IDENTIFIED
from plasmacloud.common.tasks.records import TaskRecord, request_digest
from plasmacloud.console.server.audience import audience_of
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.responses import HEADERS, AnyRequest
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.forms.model import ApiRequest, Entry, Form
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.search import Result, search
from plasmacloud.identity.verifier import Verifier

_OF_FORMS: Final = re.compile(r"/iam(/v1/(?:users|groups|projects|bindings|api-tokens)(?:/[^./][^/]*){0,2})")


class FormQuestion(msgspec.Struct, frozen=True, kw_only=True):
    """A form (``command``) with its values, or the ``text`` of a search. ``project`` is that of the page."""

    project: str = ""
    command: str = ""
    values: dict[str, str] = {}
    before: dict[str, str] = {}
    text: Annotated[str, msgspec.Meta(max_length=500)] = ""


class Plan(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the browser does next: open a ``dialog``, show a ``problem``, or send a ``request``."""

    dialog: str = ""
    problem: dict[str, str] | None = None
    command: str = ""
    request: ApiRequest | None = None
    done: str = ""
    then: str = ""
    secret: str = ""
    preview: str = ""
    sources: dict[str, str] = {}
    """The API paths from which the choices of fields are loaded."""


def _scene(request: AnyRequest, question: FormQuestion, live: LivePages, verifier: Verifier | None) -> PageContext:
    mark_recorded()  # These requests are POSTs only to keep values out of URLs.
    return live.scene_for(audience_of(request, verifier, question.project))


def _form(command: str) -> Form:
    if command not in FORMS:
        raise Problem(NOT_FOUND, f"There is no form for {command!r}", hint="reload the page")
    return FORMS[command]


def _problem(error: PlasmaError) -> dict[str, str]:
    return {"detail": str(error), "hint": error.hint or ""}


def _plan(entry: Entry) -> Plan:
    form, command = entry.form, entry.command()
    sources = {each.name: entry.url(each.source) for each in form.fields if each.source}
    try:
        request = entry.request()
    except PlasmaError as error:
        return Plan(command=command, problem=_problem(error), sources=sources)
    return Plan(
        command=command,
        request=request,
        done=entry.format(form.done),
        then=entry.url(form.then),
        secret=form.secret,
        preview=re.sub(r"&\w+=(?=&|$)", "", entry.url(form.preview)),  # Empty parameters are left out.
        sources=sources,
    )


@post("/forms/dialog", status_code=200, opt=IDENTIFIED, sync_to_thread=False)
def open_dialog(request: AnyRequest, data: FormQuestion, live: LivePages, verifier: Verifier | None) -> Plan:
    """Render a form."""
    scene = _scene(request, data, live, verifier)
    try:
        return Plan(dialog=render_dialog(_form(data.command), scene, data.values))
    except PlasmaError as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None


@post("/forms/plan", status_code=200, opt=IDENTIFIED, sync_to_thread=False)
def plan_form(request: AnyRequest, data: FormQuestion, live: LivePages, verifier: Verifier | None) -> Plan:
    """Return the equivalent command and the API request for a form's values."""
    return _plan(Entry(_form(data.command), _scene(request, data, live, verifier), data.values, data.before))


@post("/forms/search", status_code=200, opt=IDENTIFIED, sync_to_thread=False)
def find(request: AnyRequest, data: FormQuestion, live: LivePages, verifier: Verifier | None) -> list[Result]:
    """Search the pages, VMs, hosts and forms that the user can see."""
    return search(_scene(request, data, live, verifier), data.text)


@post("/forms/tasks", status_code=200, opt=IDENTIFIED)
async def tasks_of_request(
    request: AnyRequest, data: FormQuestion, live: LivePages, verifier: Verifier | None
) -> list[TaskRecord]:
    """Return the tasks that the request with the ``Idempotency-Key`` in ``text`` has started."""
    await live.catch_up()
    scene, digest = _scene(request, data, live, verifier), request_digest(data.text)
    return [task for task in scene.tasks() if task.request == digest] if digest else []


@route("/iam/{rest:path}", http_method=["POST", "PUT", "PATCH", "DELETE"], opt=IDENTIFIED)
async def forward_to_iam(
    request: AnyRequest, identities: IdentityService, verifier: Verifier | None
) -> Response[bytes]:
    """Pass a form's request on to the identity service, which authorises and audits it as the user's own."""
    found = _OF_FORMS.fullmatch(request.scope["path"])
    if verifier is None:
        raise Problem(NOT_FOUND, "this console runs without IAM")
    if found is None:
        raise Problem(INVALID, "this is not a valid name of a user, group, project or token")
    mark_recorded()
    answer = await identities.forward(
        request.method, quote(found[1]), await request.body(), request.headers.get("authorization", "")
    )
    return Response(answer.body, status_code=answer.status, media_type="application/json", headers=HEADERS)


FORM_ROUTES: Final = (open_dialog, plan_form, find, tasks_of_request, forward_to_iam)
