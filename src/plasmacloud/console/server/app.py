"""The console's ASGI application: pages, live updates and sessions, with the unmodified VM API mounted alongside."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import Final, cast

import msgspec
from litestar import Response, get
from litestar.enums import ScopeType
from litestar.response import ServerSentEvent, ServerSentEventMessage
from litestar.types import ASGIApp, Receive, Scope, Send

from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import NOT_FOUND, Problem
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.requests import AuditedRequests
from plasmacloud.common.audit.writer import Audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.guard import OPEN, lists, log_request, still_admitted
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.console.server.audience import audience_of
from plasmacloud.console.server.audit_routes import list_audit_entries
from plasmacloud.console.server.browser_sessions import (
    with_identity,
)
from plasmacloud.console.server.error_pages import ERROR_PAGES
from plasmacloud.console.server.form_routes import FORM_ROUTES
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.repeated_requests import RepeatedRequests
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.server.session_routes import SESSION_ROUTES
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.console.server.viewer_routes import VIEWER_ROUTES
from plasmacloud.console.web.assets import ASSETS, VERSION
from plasmacloud.console.web.layout import Page, document, icon_of
from plasmacloud.console.web.pages import ROUTES
from plasmacloud.identity.verifier import Verifier
from plasmacloud.operations.api.app import make_app as make_api
from plasmacloud.operations.api.backup_routes import BackupTarget
from plasmacloud.vmc.api.auth import VIA, Callers
from plasmacloud.vmc.api.waits import Waits

_TICK_S: Final = 1.0
_PROJECT_COOKIE: Final = "plasma-project"
_MAX_BODY_BYTES: Final = 256 * 1024
_OF_THE_API: Final = ("/v1/", "/schema", "/livez", "/readyz", "/metrics")

log = get_logger("console")


# -- pages --


@get(list(ROUTES), opt=lists("vm.read"))
async def show_page(request: AnyRequest, client: Client, live: LivePages, verifier: Verifier | None) -> Response[str]:
    """Render a page in its current state. The browser then subscribes to `follow_page`."""
    audience, path = audience_of(request, verifier, request.cookies.get(_PROJECT_COOKIE, "")), request.scope["path"]
    await live.prepare(client, path)
    page = live.page(audience, path, request.url.query)
    if page is None:  # Its subject may be newer than the console's snapshot, and an error page is not updated.
        await live.catch_up()
        page = live.page(audience, path, request.url.query)
    if page is None:
        raise Problem(NOT_FOUND, f"there is no page at {path}", hint="it may have been deleted, or never existed")
    return html(document(page, live.scene_for(audience)))


@get("/live", opt=lists("vm.read"), sync_to_thread=False)
def follow_page(
    request: AnyRequest,
    client: Client,
    page: str,
    live: LivePages,
    waits: Waits,
    verifier: Verifier | None,
    project: str = "",
) -> ServerSentEvent:
    """Stream the changed parts of a page, and a tick every second. The browser warns after three missed ticks."""
    path, _, query = page.partition("?")

    async def updates() -> AsyncIterator[ServerSentEventMessage]:
        told: dict[str, str] = {}
        shown: Page | None = None
        while not waits.over and still_admitted(request.scope):
            await live.wake()
            await live.prepare(client, path)
            audience, before, shown = audience_of(request, verifier, project), shown, None
            with contextlib.suppress(Problem):
                shown = live.page(audience, path, query)
            if shown is None:  # the page's subject was deleted, or the user may no longer see it
                yield _event("gone", {})
                return
            parts = shown.parts if shown is not before else {}
            if changed := {name: str(part) for name, part in parts.items() if told.get(name) != part}:
                told |= changed
                icon = icon_of(live.scene_for(audience).overview.verdict.level)
                yield _event("page", {"title": f"{shown.title} · PlasmaCloud", "icon": icon, "parts": changed})
            version, now = live.version, datetime.now(UTC).isoformat(timespec="seconds")
            yield _event("tick", {"now": now, "age_ms": round(live.age_s * 1000), "version": VERSION})
            await live.changed(version, _TICK_S)

    return ServerSentEvent(updates())


def _event(name: str, data: Mapping[str, object]) -> ServerSentEventMessage:
    return ServerSentEventMessage(event=name, data=msgspec.json.encode(data).decode(), retry=1000)


@get("/assets/{version:str}/{name:path}", opt=OPEN, sync_to_thread=False)
def send_asset(name: str) -> Response[bytes]:
    """Serve a static asset. It can be cached forever, because its URL changes with its content."""
    name = name.removeprefix("/")
    if name not in ASSETS:
        raise Problem(NOT_FOUND, f"there is no asset {name!r}")
    kind, content = ASSETS[name]
    headers = {"Cache-Control": "public, max-age=31536000, immutable", "X-Content-Type-Options": "nosniff"}
    return Response(content, media_type=kind, headers=headers)


# -- application --


class ConsoleApp:
    """Routes requests to the pages or the API, after turning session cookies into an Authorization header."""

    def __init__(self, pages: ASGIApp, api: ASGIApp) -> None:
        self._pages = pages
        self._api = RepeatedRequests(api)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == ScopeType.HTTP:
            scope = cast(Scope, {**with_identity(scope), VIA: "console"})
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
    backups: BackupTarget | None = None,
) -> ConsoleApp:
    """Build the console application.

    With ``verifier``, users must sign in. With ``audit``, their actions are recorded. ``viewers`` are the values from
    `open_viewers`, and ``tls`` is used to connect to storage servers.
    """
    values = {"client": client, "live": live, "waits": waits, "identities": identities, "verifier": verifier, **viewers}

    async def wake(request: AnyRequest) -> None:
        if not OPEN.items() <= request.route_handler.opt.items():
            await live.wake()

    pages = make_application(
        title="PlasmaCloud console",
        description="The web console. Programs should use the VM API, which is served at the same address.",
        routes=[show_page, follow_page, send_asset, list_audit_entries, *FORM_ROUTES, *VIEWER_ROUTES, *SESSION_ROUTES],
        values=values,
        max_body_bytes=_MAX_BODY_BYTES,
        guards=[Callers(access, verifier).admit],
        before_request=wake,
        refusals=ERROR_PAGES,
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        is_read = scope["path"].startswith("/forms/")  # A dialog asks for a new preview after every few keys.
        if not is_read or status >= 400:
            log_request(log, method, scope, status, took_s)

    recorded = pages if audit is None else AuditedRequests(pages, audit)
    return ConsoleApp(
        IdentifiedRequests(recorded, answered), make_api(client, waits, access, verifier, audit, tls, backups=backups)
    )
