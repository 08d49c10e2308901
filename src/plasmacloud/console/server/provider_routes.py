"""Sign-in through an OpenID provider: the authorization code flow with PKCE.

The browser keeps the login's secrets in a cookie, so any console server can finish what another has begun, and a
redirect that was meant for another browser is refused.
"""

import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final

import msgspec
from litestar import Response, get

from plasmacloud.base.problems import NOT_FOUND, UNAUTHENTICATED, Problem
from plasmacloud.common.http_api.guard import OPEN
from plasmacloud.console.server.browser_sessions import (
    CALLBACK,
    PROVIDER_LOGIN,
    cookies_of,
    login_cookies,
    provider_cookie,
)
from plasmacloud.console.server.error_pages import sentence_of
from plasmacloud.console.server.responses import HEADERS, AnyRequest, html
from plasmacloud.console.server.reverse_proxy import public_url_of
from plasmacloud.console.server.sign_in import IdentityService, own_path
from plasmacloud.console.web.session_pages import sign_in_page
from plasmacloud.iam.client.errors import NotLoggedIn
from plasmacloud.iam.client.provider_login import Secrets, check_answer
from plasmacloud.identity.verifier import Verifier

_MOST_PATH_CHARS: Final = 1000
"""Browsers drop a cookie of more than 4096 bytes."""


class _Login(msgspec.Struct, frozen=True, array_like=True):
    provider: str
    own: Secrets
    issuer: str
    issuer_in_response: bool
    to: str


def providers_of(verifier: Verifier | None) -> list[str]:
    """Return the names of the providers that the sign-in page offers."""
    return [] if verifier is None else [*verifier.directory.providers]


@get("/session/provider/{provider:str}", status_code=303, opt=OPEN)
async def begin_provider_login(
    request: AnyRequest, provider: str, identities: IdentityService, verifier: Verifier | None, to: str = "/"
) -> Response[str]:
    """Send the browser to the provider."""
    own, to = Secrets(*(secrets.token_urlsafe(32) for _ in Secrets._fields)), own_path(to[:_MOST_PATH_CHARS])
    asked = {"state": own.state, "nonce": own.nonce, "code_challenge": own.challenge}
    try:
        if provider not in providers_of(verifier):
            raise Problem(NOT_FOUND, "there is no such provider")
        page = await identities.authorize(provider, {"redirect_uri": public_url_of(request.scope, CALLBACK), **asked})
    except Problem as problem:
        return html(sign_in_page(to, sentence_of(problem), providers=providers_of(verifier)), problem.kind.status)
    login = _Login(provider, own, page["issuer"], page["issuer_in_response"], to)
    value = urlsafe_b64encode(msgspec.json.encode(login)).decode().rstrip("=")
    cookie = provider_cookie(value, secure=request.scope["scheme"] == "https")
    return Response("", status_code=303, headers={**HEADERS, "Location": page["url"]}, cookies=[cookie])


@get(CALLBACK, status_code=303, opt=OPEN)
async def finish_provider_login(
    request: AnyRequest, identities: IdentityService, verifier: Verifier | None
) -> Response[str]:
    """Exchange the code with which the provider has redirected the browser for a session."""
    secure = request.scope["scheme"] == "https"
    try:
        login, code = _read_redirect(request)
        proof = {"code": code, "nonce": login.own.nonce, "code_verifier": login.own.verifier}
        redirect_uri = public_url_of(request.scope, CALLBACK)
        tokens = await identities.log_in_by_provider(login.provider, {"redirect_uri": redirect_uri, **proof})
    except Problem as problem:
        return html(sign_in_page("/", sentence_of(problem), providers=providers_of(verifier)), problem.kind.status)
    cookies = [*login_cookies(tokens, secure=secure), provider_cookie("", secure=secure)]
    return Response("", status_code=303, headers={**HEADERS, "Location": own_path(login.to)}, cookies=cookies)


def _read_redirect(request: AnyRequest) -> tuple[_Login, str]:
    """Return the browser's login and the authorization code. Raises `Problem`."""
    foreign = Problem(UNAUTHENTICATED, "this sign-in has expired, or was begun in another browser", hint="try again")
    try:
        stored = urlsafe_b64decode(cookies_of(request.scope["headers"]).get(PROVIDER_LOGIN, "") + "==")
        login = msgspec.json.decode(stored, type=_Login)
    except (ValueError, msgspec.MsgspecError):
        raise foreign from None
    answer = {name: str(value) for name, value in request.query_params.items()}
    if not secrets.compare_digest(answer.get("state", "").encode(), login.own.state.encode()):
        raise foreign
    try:
        return login, check_answer(answer, {"issuer": login.issuer, "issuer_in_response": login.issuer_in_response})
    except NotLoggedIn as refused:
        raise Problem(UNAUTHENTICATED, str(refused)) from None


PROVIDER_ROUTES: Final = (begin_provider_login, finish_provider_login)
