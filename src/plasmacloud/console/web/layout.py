"""The layout shared by all pages, and a Content Security Policy that allows only the console's own assets."""

import hashlib
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from importlib.resources import files
from typing import Final

import msgspec

from plasmacloud.base.markup import Markup, el, join, trusted
from plasmacloud.operations.health.verdict import Level

POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "style-src-attr 'unsafe-inline'",  # for the widths of VM blocks
        "connect-src 'self'",
        "img-src 'self'",
        "form-action 'self'",
        "frame-ancestors 'none'",
        "base-uri 'none'",
    )
)
"""Content Security Policy: https://www.w3.org/TR/CSP3/"""
_SVG: Final = "http://www.w3.org/2000/svg"
_PAGES: Final = (
    ("/", "Overview"),
    ("/hosts", "Hosts"),
    ("/vms", "VMs"),
    ("/networks", "Networks"),
    ("/storage", "Storage"),
    ("/objects", "Objects"),
    ("/series", "Metrics"),
    ("/store", "Store"),
    ("/identity", "Identity"),
    ("/activity", "Activity"),
    ("/incidents", "Incidents"),
)

Parts = Mapping[str, Markup]
"""HTML fragments by element ID. The browser replaces a fragment when it changes."""


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """A rendered page. ``top`` spans the full width, and ``columns`` are side by side if there is space.

    ``said`` is announced by screen readers when it changes. ``hint`` is the placeholder of the command bar.
    """

    title: str
    at: str
    top: Parts
    columns: tuple[Parts, ...] = ()
    said: str = ""
    hint: str = "…"

    @property
    def parts(self) -> dict[str, Markup]:
        """All fragments that are updated live."""
        found = {"said": join(self.said), **self.top}
        for column in self.columns:
            found |= column
        return found


class Viewer(msgspec.Struct, frozen=True, kw_only=True):
    """The user viewing a page. ``name`` is empty without sign-in. ``reads_only`` marks a wall display."""

    name: str = ""
    reads_only: bool = False


def asset(name: str) -> str:
    """Return the text of a bundled stylesheet or script."""
    text = (files("plasmacloud.console.web") / name).read_text(encoding="utf-8")
    return (
        (files("plasmacloud.base") / "colours.css").read_text(encoding="utf-8") + text if name.endswith("css") else text
    )


def _icon(level: Level, colour: str) -> str:
    """Render the favicon, which shows the cluster's status even in a background tab."""
    stroke = {Level.PASS: "M4 9l3 3 5-8", Level.WARN: "M8 3v6M8 11.5v1.5", Level.FAIL: "M4 4l8 8M12 4l-8 8"}[level]
    path = el("path", d=stroke, stroke="white", stroke_width="2", fill="none")
    return el("svg", el("rect", width="16", height="16", rx="3", fill=colour), path, xmlns=_SVG, viewBox="0 0 16 16")


ASSETS: Final[Mapping[str, tuple[str, str]]] = {
    "pass.svg": ("image/svg+xml", _icon(Level.PASS, "#17724a")),
    "warn.svg": ("image/svg+xml", _icon(Level.WARN, "#8a5a00")),
    "fail.svg": ("image/svg+xml", _icon(Level.FAIL, "#b3261e")),
    "console.css": ("text/css", asset("console.css")),
    "console.js": ("text/javascript", asset("console.js")),
}
VERSION: Final = hashlib.sha256("".join(text for _, text in ASSETS.values()).encode()).hexdigest()[:12]
"""A hash of the assets. A page that was opened before an upgrade reloads when it changes."""


def document(page: Page, viewer: Viewer, level: Level, now_ns: int) -> str:
    """Render a full HTML document. ``level`` is the status of the whole cluster, not of the page's subject."""
    body = [
        el("a", "Skip to the content", class_="skip", href="#main"),
        _bar(page, viewer, now_ns),
        el("p", page.said, id="said", role="status", class_="vh"),
        _silence(),
        el("main", _main(page), id="main"),
    ]
    return _html(page.title, body, level=level)


def plain_document(title: str, *body: Markup) -> str:
    """Render a static document, for the sign-in and error pages."""
    return _html(title, [el("main", body, id="main", class_="narrow")])


def _html(title: str, body: list[Markup], *, level: Level | None = None) -> str:
    head = [
        el("meta", charset="utf-8"),
        el("meta", name="viewport", content="width=device-width, initial-scale=1"),
        el("title", f"{title} · PlasmaCloud"),
        el("link", rel="icon", id="icon", href=icon_of(level or Level.PASS)),
        el("link", rel="stylesheet", href=f"/assets/console.css?{VERSION}"),
        el("script", src=f"/assets/console.js?{VERSION}", defer=True),
    ]
    live = "yes" if level is not None else None
    page = el("html", el("head", head), el("body", body, data_live=live, data_version=VERSION), lang="en")
    return trusted("<!doctype html>\n") + page


def icon_of(level: Level) -> str:
    """Return the URL of the favicon for a status level."""
    return f"/assets/{level.value}.svg?{VERSION}"


def _main(page: Page) -> Iterator[Markup]:
    for name, part in page.top.items():
        yield el("div", part, id=name, class_="part")
    if page.columns:
        columns = (
            el("div", (el("section", part, id=name, class_="part") for name, part in column.items()))
            for column in page.columns
        )
        yield el("div", columns, class_="cols")


def _bar(page: Page, viewer: Viewer, now_ns: int) -> Markup:
    links = (el("a", name, href=path, aria_current="page" if page.at == path else None) for path, name in _PAGES)
    command = el(
        "form",
        el("label", el("code", "plasma"), for_="command"),
        el("input", id="command", placeholder=page.hint, autocomplete="off", autocapitalize="off", spellcheck="false"),
        el("kbd", "/", title="Press / to focus the command bar"),
        el("button", "Run", type="submit"),
        id="bar",
    )
    now = f"{datetime.fromtimestamp(now_ns / 1e9, UTC):%H:%M:%S} UTC"
    who = (
        el("form", el("button", f"Sign {viewer.name} out"), id="sign-out", method="post", action="/session/end")
        if viewer.name
        else None
    )
    return el(
        "header",
        el("strong", "PlasmaCloud"),
        el("nav", links, aria_label="Pages"),
        command if not viewer.reads_only else None,
        el("p", now, id="live"),
        who,
        el("output", id="answer", for_="command"),
        class_="bar",
    )


def _silence() -> Markup:
    """Render the warning that the browser shows after three seconds without updates."""
    say = el("h1", el("span", "?", aria_hidden="true"), " No updates for ", el("time", "3 s", id="silent-for"))
    rest = el("p", "The data below may be out of date. To check from a shell, run ", el("code", "plasma status"))
    return el("section", say, rest, id="silence", class_="verdict off", hidden=True)
