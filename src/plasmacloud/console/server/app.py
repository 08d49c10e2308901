"""The console's ASGI application: pages, live updates and sessions, with the unmodified VM API mounted alongside."""

import contextlib
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import parse_qs, quote

import msgspec
from litestar import Request, Response, get, post
from litestar.enums import ScopeType
from litestar.response import ServerSentEvent, ServerSentEventMessage
from litestar.types import ASGIApp, Receive, Scope, Send

from plasmacloud.base.logging import get_logger
from plasmacloud.base.markup import el
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client, ClientError
from plasmacloud.common.audit.requests import AuditedRequests, mark_recorded
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.authorization.access_tokens import TokenRefused
from plasmacloud.common.authorization.guard import OPEN, caller_of, log_request, needs, still_admitted
from plasmacloud.common.authorization.records import EVERYWHERE
from plasmacloud.common.authorization.verifier import Stale, Verifier
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.problems import (
    FORBIDDEN,
    NOT_FOUND,
    UNAUTHENTICATED,
    Problem,
    answer_problem,
    answer_store_problem,
)
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.console.server.browser_sessions import (
    ACCESS,
    REFRESH,
    WALL,
    is_our_page,
    login_cookies,
    no_cookies,
    wall_cookie,
    with_identity,
)
from plasmacloud.console.server.commands import Reply, parse_command
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.screen import Stroke, send_strokes, take_screenshot
from plasmacloud.console.server.serial import MAX_TYPED_BYTES, Consoles
from plasmacloud.console.server.sign_in import IdentityService, own_path, sign_in_page
from plasmacloud.console.web.identity_page import IDENTITY, identity_page
from plasmacloud.console.web.layout import ASSETS, POLICY, VERSION, Page, Viewer, document, icon_of, plain_document
from plasmacloud.console.web.pages import ROUTES
from plasmacloud.vmc.api.app import make_app as make_vm_api
from plasmacloud.vmc.api.auth import Callers
from plasmacloud.vmc.api.waits import Waits

_TICK_S: Final = 1.0
_OF_THE_API: Final = ("/v1/", "/schema", "/livez", "/readyz", "/metrics")
_HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_HTML: Final = "text/html"
AnyRequest = Request[Any, Any, Any]

log = get_logger("console")


def _html(text: str, status: int = 200, headers: dict[str, str] | None = None) -> Response[str]:
    return Response(text, status_code=status, media_type=_HTML, headers={**_HEADERS, **(headers or {})})


# -- pages --


def _page(request: AnyRequest, path: str, live: LivePages, verifier: Verifier | None) -> Page | None:
    """Render a page. The identity page requires ``iam.read`` in addition to ``vm.read``."""
    if path != IDENTITY:
        return live.page(path)
    if verifier is None or (caller := caller_of(request.scope)) is None:
        return identity_page(None)
    if not (decision := verifier.decide(caller, "iam.read", EVERYWHERE)).allowed:
        raise Problem(FORBIDDEN, decision.why)
    return identity_page(verifier.directory)


@get([*ROUTES, IDENTITY], opt=needs("vm.read"), sync_to_thread=False)
def show_page(request: AnyRequest, live: LivePages, verifier: Verifier | None) -> Response[str]:
    """Render a page in its current state. The browser then subscribes to `follow_page`."""
    page = _page(request, request.url.path, live, verifier)
    if page is None:
        raise Problem(
            NOT_FOUND, f"there is no page at {request.url.path}", hint="it may have been deleted, or never existed"
        )
    now, caller = live.scene.overview, caller_of(request.scope)
    on_wall = WALL in request.cookies and ACCESS not in request.cookies
    viewer = Viewer(name=caller.name if caller is not None and not on_wall else "", reads_only=on_wall)
    return _html(document(page, viewer, now.verdict.level, now.now_ns))


@get("/live", opt=needs("vm.read"), sync_to_thread=False)
def follow_page(
    request: AnyRequest, page: str, live: LivePages, waits: Waits, verifier: Verifier | None
) -> ServerSentEvent:
    """Stream the changed parts of a page, and a tick every second. The browser warns after three missed ticks."""

    def draw() -> Page | None:
        with contextlib.suppress(Problem):
            return _page(request, page, live, verifier)
        return None

    return ServerSentEvent(
        _page_updates(
            draw,
            lambda: (live.version, verifier and verifier.directory),
            live,
            lambda: not waits.over and still_admitted(request.scope),
        )
    )


async def _page_updates(
    draw: Callable[[], Page | None], state: Callable[[], object], live: LivePages, goes_on: Callable[[], bool]
) -> AsyncIterator[ServerSentEventMessage]:
    told: dict[str, str] = {}
    shown: object = None
    while goes_on():
        if shown != state():
            shown, page = state(), draw()
            if page is None:  # the page's subject was deleted
                yield ServerSentEventMessage(event="gone", data="{}")
                return
            changed = {name: str(part) for name, part in page.parts.items() if told.get(name) != part}
            told |= changed
            if changed:
                icon = icon_of(live.scene.overview.verdict.level)
                news = {"title": f"{page.title} · PlasmaCloud", "icon": icon, "parts": changed}
                yield ServerSentEventMessage(event="page", data=msgspec.json.encode(news).decode(), retry=1000)
        tick = {"now": f"{datetime.now(UTC):%H:%M:%S} UTC", "age_ms": round(live.age_s * 1000), "version": VERSION}
        yield ServerSentEventMessage(event="tick", data=msgspec.json.encode(tick).decode())
        await live.changed(live.version, _TICK_S)


@get("/assets/{name:str}", opt=OPEN, sync_to_thread=False)
def send_asset(name: str) -> Response[str]:
    """Serve a static asset. It can be cached forever, because its URL changes with its content."""
    if name not in ASSETS:
        raise Problem(NOT_FOUND, f"there is no asset {name!r}")
    kind, text = ASSETS[name]
    headers = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
    return Response(text, media_type=f"{kind}; charset=utf-8", headers=headers)


@get("/command", opt=needs("vm.read"), sync_to_thread=False)
def read_command(line: str) -> Reply:
    """Parse a line from the command bar, without executing it."""
    return parse_command(line[:1000])


# -- VM consoles --


@get("/vms/{name:str}/serial", opt=needs("vm.console"), sync_to_thread=False)
def read_serial(request: AnyRequest, name: str, consoles: Consoles, waits: Waits) -> ServerSentEvent:
    """Stream the guest's serial output as JSON strings."""
    return ServerSentEvent(_serial(name, consoles, lambda: not waits.over and still_admitted(request.scope)))


async def _serial(name: str, consoles: Consoles, goes_on: Callable[[], bool]) -> AsyncIterator[ServerSentEventMessage]:
    async for text in consoles.follow(name, goes_on):
        event = "begin" if text is None else "text"
        yield ServerSentEventMessage(event=event, data=msgspec.json.encode(text or "").decode())


@post("/vms/{name:str}/serial", status_code=204, opt=needs("vm.console"))
async def type_serial(request: AnyRequest, name: str, consoles: Consoles) -> None:
    """Send the request body to the serial console. Only a user's first input is audited, not each keystroke."""
    caller = caller_of(request.scope)
    who = caller.name if caller is not None else ""
    if not await consoles.type(name, who, (await request.body())[:MAX_TYPED_BYTES]):
        mark_recorded()


@get("/vms/{name:str}/screen", opt=needs("vm.console"))
async def show_screen(name: str, consoles: Consoles) -> Response[bytes]:
    """Return a PNG screenshot of the VM."""
    headers = {**_HEADERS, "Cross-Origin-Resource-Policy": "same-origin"}
    return Response(await take_screenshot(consoles, name), media_type="image/png", headers=headers)


@post("/vms/{name:str}/screen", status_code=204, opt=needs("vm.console"))
async def use_screen(request: AnyRequest, name: str, data: list[Stroke], consoles: Consoles) -> None:
    """Send keys and clicks to the VM. The start of a user's session is audited, not each input."""
    await send_strokes(consoles, name, data)
    caller = caller_of(request.scope)
    if not consoles.begins_at_screen(name, caller.name if caller is not None else ""):
        mark_recorded()


# -- sessions --


def _check_ours(request: AnyRequest) -> None:
    """Reject cross-origin requests, so that other sites cannot sign a browser in or out."""
    if not is_our_page(dict(request.scope["headers"])):
        raise Problem(UNAUTHENTICATED, "cross-origin requests are not allowed here")


@get(["/login", "/wall"], opt=OPEN, sync_to_thread=False)
def show_sign_in(to: str = "/") -> Response[str]:
    """Show the sign-in form. Wall displays use `/wall#TOKEN`, because browsers never send the URL fragment."""
    return _html(sign_in_page(own_path(to)))


@post("/session", status_code=303, opt=OPEN)
async def sign_in(request: AnyRequest, identities: IdentityService) -> Response[str]:
    """Handle the form from `show_sign_in`."""
    _check_ours(request)
    form = {name: values[-1] for name, values in parse_qs((await request.body()).decode(errors="replace")).items()}
    to = own_path(form.get("to", "/"))
    try:
        tokens = await identities.log_in(form.get("name", ""), form.get("password", ""))
    except Problem as problem:
        return _html(sign_in_page(to, str(problem)), problem.kind.status)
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


# -- application --


def _answer(request: AnyRequest, problem: Problem) -> Response[Any]:
    """Answer an error. Browsers get an HTML page, or a redirect to the sign-in form if they are not signed in."""
    if request.method != "GET" or "text/html" not in request.headers.get("accept", ""):
        return answer_problem(request, problem)
    if problem.kind is UNAUTHENTICATED:
        return Response("", status_code=303, headers={"Location": f"/login?to={quote(request.url.path)}"})
    home = el("p", el("a", "Back to the overview", href="/"))
    text = plain_document(
        problem.kind.title, el("h1", problem.kind.title), el("p", f"{problem}. {problem.hint or ''}"), home
    )
    return _html(text, problem.kind.status)


class ConsoleApp:
    """Routes requests to the pages or the API, after turning session cookies into an Authorization header."""

    def __init__(self, pages: ASGIApp, api: ASGIApp) -> None:
        self._pages = pages
        self._api = api

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == ScopeType.HTTP:
            scope = with_identity(scope)
        app = self._api if scope["path"].startswith(_OF_THE_API) else self._pages
        try:
            await app(scope, receive, send)
        except Exception as defect:  # nothing else logs an error raised after a streamed response has begun
            log.error("unhandled error in a request", path=scope["path"], exc_info=defect)
            raise


def make_app(
    client: Client,
    live: LivePages,
    waits: Waits,
    access: Access,
    identities: IdentityService,
    verifier: Verifier | None,
    audit: Audit | None = None,
    hosts_tls: ClientTls | None = None,
) -> ConsoleApp:
    """Build the console application.

    With ``verifier``, users must sign in. With ``audit``, their actions are recorded. ``hosts_tls`` is used to connect
    to the hosts' console servers.
    """
    routes = [show_page, follow_page, send_asset, read_command, read_serial, type_serial, show_screen, use_screen]
    sessions = [show_sign_in, sign_in, renew_session, sign_wall_in, sign_out]
    consoles = Consoles(live, hosts_tls)
    values = {"live": live, "waits": waits, "consoles": consoles, "identities": identities, "verifier": verifier}
    pages = make_application(
        title="PlasmaCloud console",
        description="The web console. Programs should use the VM API, which is served at the same address.",
        routes=[*routes, *sessions],
        values=values,
        max_body_bytes=MAX_TYPED_BYTES,
        guards=[Callers(access, verifier).admit],
        refusals={Problem: _answer, ClientError: answer_store_problem},
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        log_request(log, method, scope, status, took_s)

    recorded = pages if audit is None else AuditedRequests(pages, audit)
    return ConsoleApp(IdentifiedRequests(recorded, answered), make_vm_api(client, waits, access, verifier, audit))
