"""The layout shared by all pages, and a Content Security Policy that allows only the console's own assets."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Final

import msgspec

from plasmacloud.base.markup import Markup, el, join, trusted
from plasmacloud.console.web.assets import VERSION, asset_url
from plasmacloud.console.web.navigation import GROUPS
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level

POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self' 'unsafe-inline'",  # for the widths of VM blocks, and the style sheets that xterm.js generates
        "connect-src 'self'",
        "img-src 'self' data:",  # noVNC decodes JPEG rectangles and cursors from data URLs
        "form-action 'self'",
        "frame-ancestors 'none'",
        "base-uri 'none'",
    )
)
"""Content Security Policy: https://www.w3.org/TR/CSP3/"""

Parts = Mapping[str, Markup]
"""HTML fragments by element ID. The browser replaces a fragment when it changes."""


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """A rendered page. ``top`` and ``bottom`` span the full width, and ``columns`` are side by side between them.

    ``said`` is announced by screen readers when it changes.
    ``assets`` names the stylesheets and JavaScript modules that the page needs in addition to the common ones.
    """

    title: str
    at: str
    top: Parts
    columns: tuple[Parts, ...] = ()
    bottom: Parts = {}
    said: str = ""
    assets: tuple[str, ...] = ()

    @property
    def parts(self) -> dict[str, Markup]:
        """All fragments that are updated live."""
        found = {"said": join(self.said), **self.top, **self.bottom}
        for column in self.columns:
            found |= column
        return found


def document(page: Page, scene: PageContext) -> str:
    """Render a full HTML document. Its icon shows the overall status, not that of the page's subject."""
    body = [
        el("a", "Skip to the content", class_="skip", href="#main"),
        _bar(page, scene),
        el("p", page.said, id="said", role="status", class_="vh"),
        _silence(),
        el("main", _main(page), id="main"),
        el("dialog", id="dialog", aria_labelledby="dialog-title"),
    ]
    return _html(page.title, body, level=scene.overview.verdict.level, assets=page.assets, project=scene.project)


def plain_document(title: str, *body: Markup) -> str:
    """Render a static document, for the sign-in and error pages."""
    return _html(title, [el("main", body, id="main", class_="narrow")])


def _html(
    title: str, body: list[Markup], *, level: Level | None = None, assets: tuple[str, ...] = (), project: str = ""
) -> str:
    head = [
        el("meta", charset="utf-8"),
        el("meta", name="viewport", content="width=device-width, initial-scale=1"),
        el("title", f"{title} · PlasmaCloud"),
        el("link", rel="icon", id="icon", href=icon_of(level or Level.PASS)),
        el("link", rel="stylesheet", href=asset_url("console.css")),
        *(el("link", rel="stylesheet", href=asset_url(name)) for name in assets if name.endswith(".css")),
        *(el("script", src=asset_url(name), defer=True) for name in ("session.js", "console.js", "notices.js")),
        *(el("script", src=asset_url(name), defer=True) for name in ("forms.js", "field_errors.js", "search.js")),
        *(el("script", src=asset_url(name), type="module") for name in assets if name.endswith(".js")),
    ]
    live = "yes" if level is not None else None
    page = el(
        "html",
        el("head", head),
        el("body", body, data_live=live, data_version=VERSION, data_project=project),
        lang="en",
    )
    return trusted("<!doctype html>\n") + page


def icon_of(level: Level) -> str:
    """Return the URL of the favicon for a status level."""
    return asset_url(f"{level.value}.svg")


def _main(page: Page) -> Iterator[Markup]:
    for name, part in page.top.items():
        yield el("div", part, id=name, class_="part")
    if page.columns:
        columns = (
            el("div", (el("section", part, id=name, class_="part") for name, part in column.items()))
            for column in page.columns
        )
        yield el("div", columns, class_="cols")
    for name, part in page.bottom.items():
        yield el("div", part, id=name, class_="part")


def _navigation(page: Page, scene: PageContext) -> Iterator[Markup]:
    for group, sections in GROUPS.items():
        links = [
            el("a", each.name, href=each.path, aria_current="page" if page.at == each.path else None)
            for each in sections
            if each.is_open(scene)
        ]
        if links:
            yield el("div", el("small", group, aria_hidden="true"), links, role="group", aria_label=group)


def _search() -> Markup:
    # `search.js` enables the input. Before it has loaded, Enter would reload the page and discard the text.
    label = "Find a VM, host, page or action"
    verbatim = {"autocomplete": "off", "autocapitalize": "off", "spellcheck": "false"}
    combobox = {"role": "combobox", "aria_controls": "results", "aria_expanded": "false", "aria_autocomplete": "list"}
    return el(
        "form",
        el("input", id="search", placeholder=label, aria_label=label, disabled=True, **verbatim, **combobox),
        el("kbd", "/", title="Press / to search"),
        el("ul", id="results", role="listbox", aria_label="Results", hidden=True),
        el("p", id="no-results", role="status"),
        id="bar",
    )


def _bar(page: Page, scene: PageContext) -> Markup:
    now = datetime.fromtimestamp(scene.overview.now_ns / 1e9, UTC)
    name = "" if scene.reads_only else scene.actor.name
    account = el("a", name, href="/account", title="Your account")
    who = el("form", account, el("button", "Sign out"), id="sign-out", method="post", action="/session/end")
    return el(
        "header",
        el("strong", "PlasmaCloud"),
        _project_switcher(scene),
        _search() if not scene.reads_only else None,
        el("p", f"{now:%H:%M:%S} UTC", id="live", data_now=now.isoformat(timespec="seconds")),
        who if name else None,
        el("nav", _navigation(page, scene), aria_label="Pages"),
        el("output", id="answer"),
        class_="bar",
    )


def _project_switcher(scene: PageContext) -> Markup | None:
    projects = scene.projects("vm.read")
    if len(projects) < 2:
        return el("span", f"Project {projects[0]}", class_="soft") if projects and not scene.sees_cluster else None
    options = (el("option", name or "all", value=name, selected=name == scene.project) for name in ("", *projects))
    return el("div", el("label", "Project", for_="project"), el("select", options, id="project"), class_="switcher")


def _silence() -> Markup:
    """Render the warning that the browser shows after three seconds without updates."""
    say = el("h1", el("span", "?", aria_hidden="true"), " No updates for ", el("time", "3 s", id="silent-for"))
    rest = el("p", "The data below may be out of date. To check from a shell, run ", el("code", "plasma status"))
    return el("section", say, rest, id="silence", class_="verdict off", hidden=True)
