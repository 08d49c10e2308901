"""The routes that sign a browser in and out."""

from typing import Final

from litestar import Response, get, post

from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import UNAUTHENTICATED, Problem
from plasmacloud.common.http_api.guard import OPEN
from plasmacloud.common.http_api.problems import MEDIA_TYPE
from plasmacloud.console.server.account_routes import ACCOUNT_ROUTES, read_form
from plasmacloud.console.server.browser_sessions import (
    REFRESH,
    WALL,
    cookies_of,
    is_our_page,
    login_cookies,
    no_cookies,
    session_cookies,
    wall_cookies,
)
from plasmacloud.console.server.error_pages import answer_error, sentence_of
from plasmacloud.console.server.provider_routes import PROVIDER_ROUTES, providers_of
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.server.sign_in import IdentityService, own_path
from plasmacloud.console.web.session_pages import sign_in_page
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.verifier import Stale, Verifier

__all__ = ["SESSION_ROUTES", "answer_error"]

_ABOUT_CODES: Final = ("code-required", "wrong-code", "too-many-codes")

log = get_logger("console")


def _check_ours(request: AnyRequest) -> None:
    """Reject cross-origin requests, so that other sites cannot sign a browser in or out."""
    if not is_our_page(dict(request.scope["headers"])):
        raise Problem(UNAUTHENTICATED, "cross-origin requests are not allowed here")


@get(["/login", "/wall"], opt=OPEN, sync_to_thread=False)
def show_sign_in(request: AnyRequest, verifier: Verifier | None, to: str = "/", changed: bool = False) -> Response[str]:
    """Show the sign-in form. Sign-in links and wall displays add `#TOKEN`, which browsers never send."""
    notice = "Your password was changed, and all your sessions have ended. Sign in with the new one." * changed
    if verifier is not None and (token := cookies_of(request.scope["headers"]).get(WALL)):
        try:
            verifier.identify(token)
        except (TokenRefused, Stale) as refused:
            notice = f"The link of this wall display no longer works: {refused}. Open a new link, or sign in."
    return html(sign_in_page(own_path(to), providers=providers_of(verifier), notice=notice))


@post("/session", status_code=303, opt=OPEN)
async def sign_in(request: AnyRequest, identities: IdentityService, verifier: Verifier | None) -> Response[str]:
    """Handle the form from `show_sign_in`. The page's script submits it itself, to keep the password for a code."""
    _check_ours(request)
    form = await read_form(request)
    to, name = own_path(form.get("to", "/")), form.get("name", "")
    try:
        tokens = await identities.log_in(name, form.get("password", ""), form.get("code", ""))
    except Problem as problem:
        if request.headers.get("accept") == MEDIA_TYPE:
            raise
        ask_code = problem.kind.name in _ABOUT_CODES
        page = sign_in_page(to, sentence_of(problem), providers=providers_of(verifier), name=name, ask_code=ask_code)
        return html(page, problem.kind.status)
    cookies = login_cookies(tokens, secure=_is_secure(request))
    return Response("", status_code=303, headers={"Location": to}, cookies=cookies)


@post("/session/link", status_code=204, opt=OPEN)
async def sign_in_by_link(request: AnyRequest, identities: IdentityService) -> Response[None]:
    """Begin a session with the fragment of a single-use sign-in link."""
    _check_ours(request)
    tokens = await identities.log_in_by_link((await request.body()).decode("latin-1").strip())
    return Response(None, status_code=204, cookies=login_cookies(tokens, secure=_is_secure(request)))


@post("/session/renew", status_code=204, opt=OPEN)
async def renew_session(request: AnyRequest, identities: IdentityService) -> Response[None]:
    """Renew the short-lived access token. While no identity server is up, services accept it for longer."""
    _check_ours(request)
    token = cookies_of(request.scope["headers"]).get(REFRESH)
    if not token:
        raise Problem(UNAUTHENTICATED, "not signed in")
    tokens = await identities.refresh(token)
    return Response(None, status_code=204, cookies=session_cookies(tokens, secure=_is_secure(request)))


@post("/session/wall", status_code=204, opt=OPEN)
async def sign_wall_in(request: AnyRequest, identities: IdentityService, verifier: Verifier | None) -> Response[None]:
    """Sign a wall display in with an API token. It gets read-only access to what the token's user can see."""
    _check_ours(request)
    token = (await request.body()).decode("latin-1").strip()
    if verifier is not None:
        try:
            verifier.identify(token)
        except (TokenRefused, Stale) as refused:
            raise Problem(UNAUTHENTICATED, str(refused)) from None
    await _end_session(request, identities)
    return Response(None, status_code=204, cookies=wall_cookies(token, secure=_is_secure(request)))


@post("/session/end", status_code=303, opt=OPEN)
async def sign_out(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """End the session everywhere or, if no identity server answers, at least in this browser."""
    _check_ours(request)
    await _end_session(request, identities)
    return Response("", status_code=303, headers={"Location": "/login"}, cookies=no_cookies(secure=_is_secure(request)))


async def _end_session(request: AnyRequest, identities: IdentityService) -> None:
    if token := cookies_of(request.scope["headers"]).get(REFRESH):
        try:
            await identities.log_out(token)
        except Problem as problem:
            log.warning("sign-out could not revoke the session; only the cookies were cleared", problem=str(problem))


def _is_secure(request: AnyRequest) -> bool:
    return request.scope["scheme"] == "https"


SESSION_ROUTES: Final = (
    show_sign_in,
    sign_in,
    sign_in_by_link,
    renew_session,
    sign_wall_in,
    sign_out,
    *PROVIDER_ROUTES,
    *ACCOUNT_ROUTES,
)
