"""The console's ASGI application: pages, live updates and sessions, with the unmodified VM API mounted alongside."""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from datetime import UTC, datetime
from typing import Final

import msgspec
from litestar import Response, get
from litestar.enums import ScopeType
from litestar.response import ServerSentEvent, ServerSentEventMessage
from litestar.types import ASGIApp, Receive, Scope, Send

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.common.audit.requests import AuditedRequests
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.authorization.guard import OPEN, caller_of, log_request, needs, still_admitted
from plasmacloud.common.authorization.records import EVERYWHERE
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.problems import (
    FORBIDDEN,
    NOT_FOUND,
    Problem,
    answer_store_problem,
)
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.console.server.browser_sessions import (
    ACCESS,
    WALL,
    with_identity,
)
from plasmacloud.console.server.commands import Reply, parse_command
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.server.session_routes import SESSION_ROUTES, answer_error
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.console.server.viewer_routes import VIEWER_ROUTES
from plasmacloud.console.web.assets import ASSETS, VERSION
from plasmacloud.console.web.identity_page import IDENTITY, identity_page
from plasmacloud.console.web.layout import Page, Viewer, document, icon_of
from plasmacloud.console.web.pages import ROUTES
from plasmacloud.vmc.api.app import make_app as make_vm_api
from plasmacloud.vmc.api.auth import Callers
from plasmacloud.vmc.api.waits import Waits

_TICK_S: Final = 1.0
_MAX_BODY_BYTES: Final = 64 * 1024
_OF_THE_API: Final = ("/v1/", "/schema", "/livez", "/readyz", "/metrics")

log = get_logger("console")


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
    return html(document(page, viewer, now.verdict.level, now.now_ns))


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


@get("/assets/{version:str}/{name:path}", opt=OPEN, sync_to_thread=False)
def send_asset(name: str) -> Response[bytes]:
    """Serve a static asset. It can be cached forever, because its URL changes with its content."""
    name = name.removeprefix("/")
    if name not in ASSETS:
        raise Problem(NOT_FOUND, f"there is no asset {name!r}")
    kind, content = ASSETS[name]
    headers = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
    return Response(content, media_type=kind, headers=headers)


@get("/command", opt=needs("vm.read"), sync_to_thread=False)
def read_command(line: str) -> Reply:
    """Parse a line from the command bar, without executing it."""
    return parse_command(line[:1000])


# -- application --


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
    audit: Audit | None,
    viewers: Mapping[str, object],
    tls: TlsFiles | None = None,
) -> ConsoleApp:
    """Build the console application.

    With ``verifier``, users must sign in. With ``audit``, their actions are recorded. ``viewers`` are the values from
    `open_viewers`, and ``tls`` is used to connect to storage servers.
    """
    values = {"client": client, "live": live, "waits": waits, "identities": identities, "verifier": verifier, **viewers}
    pages = make_application(
        title="PlasmaCloud console",
        description="The web console. Programs should use the VM API, which is served at the same address.",
        routes=[show_page, follow_page, send_asset, read_command, *VIEWER_ROUTES, *SESSION_ROUTES],
        values=values,
        max_body_bytes=_MAX_BODY_BYTES,
        guards=[Callers(access, verifier).admit],
        refusals={Problem: answer_error, ClientError: answer_store_problem},
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        log_request(log, method, scope, status, took_s)

    recorded = pages if audit is None else AuditedRequests(pages, audit)
    return ConsoleApp(IdentifiedRequests(recorded, answered), make_vm_api(client, waits, access, verifier, audit, tls))
