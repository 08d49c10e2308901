"""The routes that sign a browser in and out, and the error pages."""

from typing import Any, Final
from urllib.parse import parse_qs, quote

from litestar import Response, get, post

from plasmacloud.base.logging import get_logger
from plasmacloud.base.markup import el
from plasmacloud.common.authorization.access_tokens import TokenRefused
from plasmacloud.common.authorization.guard import OPEN
from plasmacloud.common.authorization.verifier import Stale, Verifier
from plasmacloud.common.http_api.problems import (
    UNAUTHENTICATED,
    Problem,
    answer_problem,
)
from plasmacloud.console.server.browser_sessions import (
    REFRESH,
    is_our_page,
    login_cookies,
    no_cookies,
    wall_cookie,
)
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.server.sign_in import IdentityService, own_path, sign_in_page
from plasmacloud.console.web.layout import plain_document

log = get_logger("console")


def _check_ours(request: AnyRequest) -> None:
    """Reject cross-origin requests, so that other sites cannot sign a browser in or out."""
    if not is_our_page(dict(request.scope["headers"])):
        raise Problem(UNAUTHENTICATED, "cross-origin requests are not allowed here")


@get(["/login", "/wall"], opt=OPEN, sync_to_thread=False)
def show_sign_in(to: str = "/") -> Response[str]:
    """Show the sign-in form. Wall displays use `/wall#TOKEN`, because browsers never send the URL fragment."""
    return html(sign_in_page(own_path(to)))


@post("/session", status_code=303, opt=OPEN)
async def sign_in(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Handle the form from `show_sign_in`."""
    _check_ours(request)
    form = {name: values[-1] for name, values in parse_qs((await request.body()).decode(errors="replace")).items()}
    to = own_path(form.get("to", "/"))
    try:
        tokens = await identities.log_in(form.get("name", ""), form.get("password", ""))
    except Problem as problem:
        return html(sign_in_page(to, str(problem)), problem.kind.status)
    cookies = login_cookies(tokens, secure=_is_secure(request))
    return Response("", status_code=303, headers={"Location": to}, cookies=cookies)


@post("/session/renew", status_code=204, opt=OPEN)
async def renew_session(request: AnyRequest, identities: IdentityService) -> Response[None]:
    """Renew the short-lived access token. While no identity server is up, services accept it for longer."""
    _check_ours(request)
    token = request.cookies.get(REFRESH)
    if not token:
        raise Problem(UNAUTHENTICATED, "not signed in")
    tokens = await identities.refresh(token)
    return Response(None, status_code=204, cookies=login_cookies(tokens, secure=_is_secure(request)))


@post("/session/wall", status_code=204, opt=OPEN)
async def sign_wall_in(request: AnyRequest, verifier: Verifier | None) -> Response[None]:
    """Sign a wall display in with an API token. It gets read-only access to what the token's user can see."""
    _check_ours(request)
    token = (await request.body()).decode("latin-1").strip()
    if verifier is not None:
        try:
            verifier.identify(token)
        except (TokenRefused, Stale) as refused:
            raise Problem(UNAUTHENTICATED, str(refused)) from None
    return Response(None, status_code=204, cookies=[wall_cookie(token, secure=_is_secure(request))])


@post("/session/end", status_code=303, opt=OPEN)
async def sign_out(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """End the session everywhere or, if no identity server answers, at least in this browser."""
    _check_ours(request)
    if token := request.cookies.get(REFRESH):
        try:
            await identities.log_out(token)
        except Problem as problem:
            log.warning("sign-out could not revoke the session; only the cookies were cleared", problem=str(problem))
    return Response("", status_code=303, headers={"Location": "/login"}, cookies=no_cookies(secure=_is_secure(request)))


def _is_secure(request: AnyRequest) -> bool:
    return request.url.scheme == "https"


def answer_error(request: AnyRequest, problem: Problem) -> Response[Any]:
    """Answer an error. Browsers get an HTML page, or a redirect to the sign-in form if they are not signed in."""
    if request.method != "GET" or "text/html" not in request.headers.get("accept", ""):
        return answer_problem(request, problem)
    if problem.kind is UNAUTHENTICATED:
        return Response("", status_code=303, headers={"Location": f"/login?to={quote(request.url.path)}"})
    home = el("p", el("a", "Back to the overview", href="/"))
    text = plain_document(
        problem.kind.title, el("h1", problem.kind.title), el("p", f"{problem}. {problem.hint or ''}"), home
    )
    return html(text, problem.kind.status)


SESSION_ROUTES: Final = (show_sign_in, sign_in, renew_session, sign_wall_in, sign_out)
