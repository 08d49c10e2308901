"""``/account``: the user's password and second factor. The identity service decides and audits each change."""

from typing import Any, Final
from urllib.parse import parse_qsl, quote

from litestar import Response, get, post

from plasmacloud.base.problems import INVALID, NOT_FOUND, Problem
from plasmacloud.common.audit.requests import mark_recorded
from plasmacloud.common.http_api.guard import IDENTIFIED, caller_of, needs
from plasmacloud.console.server.browser_sessions import no_cookies
from plasmacloud.console.server.error_pages import sentence_of
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.console.web.session_pages import ACCOUNT, account_page, enrolment_page, recovery_page

_FACTOR: Final = "/v1/second-factor"
_MOST_URI_CHARS: Final = 600


async def read_form(request: AnyRequest) -> dict[str, str]:
    """Return the fields of a submitted form."""
    return dict(parse_qsl((await request.body()).decode(errors="replace")))


def _name(request: AnyRequest) -> str:
    caller = caller_of(request.scope)
    if caller is None:
        raise Problem(NOT_FOUND, "this console has no accounts", hint="start it with --iam")
    return caller.name


async def _call(request: AnyRequest, identities: IdentityService, method: str, path: str, body: object = None) -> Any:
    _name(request)
    mark_recorded()
    return await identities.call(method, path, body, request.headers.get("authorization", ""))


async def _show(request: AnyRequest, identities: IdentityService, problem: Problem | None = None) -> Response[str]:
    factor = await _call(request, identities, "GET", _FACTOR)
    page = account_page(_name(request), factor, "" if problem is None else sentence_of(problem))
    return html(page, 200 if problem is None else problem.kind.status)


@get(ACCOUNT, opt=IDENTIFIED)
async def show_account(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Show the forms."""
    return await _show(request, identities)


@post(f"{ACCOUNT}/password", status_code=303, opt=IDENTIFIED)
async def change_password(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Change the password, which ends all of the user's sessions."""
    form, path = await read_form(request), f"/v1/users/{quote(_name(request), safe='')}/password"
    try:
        if form.get("new") != form.get("again"):
            raise Problem(INVALID, "the two new passwords differ")
        await _call(request, identities, "PUT", path, {"old": form.get("password", ""), "new": form.get("new", "")})
    except Problem as problem:
        return await _show(request, identities, problem)
    cookies = no_cookies(secure=request.scope["scheme"] == "https")
    return Response("", status_code=303, headers={"Location": "/login?changed=true"}, cookies=cookies)


@post(f"{ACCOUNT}/totp", status_code=200, opt=IDENTIFIED)
async def begin_enrolment(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Show a new secret."""
    form = await read_form(request)
    try:
        said = await _call(request, identities, "POST", _FACTOR, {"password": form.get("password", "")})
    except Problem as problem:
        return await _show(request, identities, problem)
    return html(enrolment_page(said["secret"], said["uri"]))


@post(f"{ACCOUNT}/totp/confirm", status_code=200, opt=IDENTIFIED)
async def confirm_enrolment(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Show the recovery codes, or the secret again if the code is wrong."""
    form = await read_form(request)
    try:
        said = await _call(request, identities, "POST", f"{_FACTOR}/confirm", {"code": form.get("code", "")})
    except Problem as problem:
        page = enrolment_page(form.get("secret", ""), form.get("uri", "")[:_MOST_URI_CHARS], sentence_of(problem))
        return html(page, problem.kind.status)
    return html(recovery_page(said["recovery_codes"]))


@post(f"{ACCOUNT}/totp/disable", status_code=303, opt=IDENTIFIED)
async def disable_second_factor(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Remove the second factor."""
    form = await read_form(request)
    try:
        proof = {"password": form.get("password", ""), "code": form.get("code", "")}
        await _call(request, identities, "POST", f"{_FACTOR}/disable", proof)
    except Problem as problem:
        return await _show(request, identities, problem)
    return Response("", status_code=303, headers={"Location": ACCOUNT})


@get("/second-factors", opt=needs("iam.read"))
async def list_second_factors(request: AnyRequest, identities: IdentityService) -> list[str]:
    """Return the names of the users who have a second factor."""
    return [user["name"] for user in await _call(request, identities, "GET", "/v1/users") if user["second_factor"]]


ACCOUNT_ROUTES: Final = (
    list_second_factors,
    show_account,
    change_password,
    begin_enrolment,
    confirm_enrolment,
    disable_second_factor,
)
