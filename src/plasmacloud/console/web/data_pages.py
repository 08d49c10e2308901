"""The Objects and Metrics pages: the bucket browser and the query box, and the health of the services behind them."""

from typing import Final

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.console.web import components, viewers
from plasmacloud.console.web.forms.catalog import button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.flaredb.health import MetricsHealth, judge_metrics, region_rows
from plasmacloud.lightningstor.health import ObjectHealth, describe_healing, disk_rows, object_health
from plasmacloud.operations.health.verdict import Level

_LINK_LIVES: Final = {900: "15 minutes", 3600: "1 hour", 43_200: "12 hours"}
_STATES: Final = {"well": Level.PASS, "failed": Level.FAIL, "away": Level.FAIL, "no leader": Level.FAIL}


def objects_page(scene: PageContext) -> Page:
    """Render the bucket browser and, for users who may see the whole cluster, LightningStor's disks and servers."""
    browser = _bucket_browser(scene)
    if not scene.sees_cluster:
        top = {"verdict": components.heading("Objects", "The buckets of your projects"), "buckets": browser}
        return Page(title="Objects", at="/objects", assets=viewers.ASSETS, top=top)
    layout = scene.snapshot.objects
    health, servers = object_health(layout), [[each.name, each.url] for each in layout.servers.values()]
    nothing = ["Give three machines the role ", el("code", "[objects]"), "."]
    healing = el("p", describe_healing(layout), class_="why") if layout.healing.running else None
    return Page(
        title="Objects",
        at="/objects",
        said=health.sentence,
        assets=viewers.ASSETS,
        top={
            "verdict": components.heading(
                "Objects", components.status(_level(health, used=bool(layout.disks)), health.sentence), healing
            ),
            "buckets": browser if layout.disks else el("div"),
            "disks": components.listing(
                "Disks",
                ["disk", "machine", "path", "state", "size", "free"],
                _with_icons(disk_rows(layout), 3),
                nothing,
            ),
            "servers": components.listing("Endpoints", ["machine", "URL"], servers),
        },
    )


def series_page(scene: PageContext) -> Page:
    """Render the query box and the alerts and, for users who may see the whole cluster, FlareDB's regions."""
    if not scene.sees_cluster:
        top = {"verdict": components.heading("Metrics", "The tenants of your projects"), "query": _query_box()}
        return Page(title="Metrics", at="/series", assets=viewers.ASSETS, top=top)
    now = scene.snapshot.metrics
    health = judge_metrics(now)
    stores = sorted([each.name, each.url, str(len(each.replicas))] for each in now.stores.values())
    nothing = ["Give three machines the role ", el("code", "[metrics]"), "."]
    problems = [el("p", f"! {problem}") for problem in health.problems]
    heads = ["tenant", "region", "stores (* leads)", "series", "sealed", "state"]
    return Page(
        title="Metrics",
        at="/series",
        said=health.sentence,
        assets=viewers.ASSETS,
        top={
            "verdict": components.heading(
                "Metrics", components.status(_level(health, used=bool(now.tenants)), health.sentence), problems
            ),
            "query": _query_box() if now.tenants else el("div"),
            "regions": components.listing("Regions", heads, _with_icons(region_rows(now), 5), nothing),
            "stores": components.listing("Stores", ["machine", "URL for Grafana", "replicas"], stores),
        },
    )


def _with_icons(rows: list[list[str]], column: int) -> list[list[Child]]:
    """Give the state in a column its icon and colour."""

    def marked(state: str) -> Markup:
        return components.status(_STATES.get(state.partition(",")[0], Level.WARN), state)

    return [[*row[:column], marked(row[column]), *row[column + 1 :]] for row in rows]


def _level(health: ObjectHealth | MetricsHealth, *, used: bool) -> Level:
    return Level.PASS if health.safe else Level.FAIL if used and not health.serving else Level.WARN


def _bucket_browser(scene: PageContext) -> Markup:
    """Render the frame that ``buckets.js`` fills in."""
    upload = [
        el("button", "New folder", type="button", data_part="new-folder", hidden=True),
        el("button", "Upload files", type="button", data_part="upload", hidden=True),
        el("input", type="file", multiple=True, data_part="chooser", hidden=True),
    ]
    key_form = el(
        "form",
        _field("Access key", name="access_key", required=True, autocomplete="off"),
        _field("Secret key", name="secret_key", type="password", required=True, autocomplete="off"),
        el("button", "Use this key"),
        data_part="key",
        hidden=True,
    )
    path = el("nav", aria_label="Folder", data_part="path")
    label = "Find by prefix"
    find = el("input", type="search", placeholder=label, aria_label=label, autocapitalize="off", data_part="find")
    buttons = [_create_bucket_button(scene), upload if scene.projects("s3.write") else None]
    return el(
        "section",
        el("div", el("h2", "Buckets"), path, find, buttons, class_="toolbar"),
        el("p", role="status", data_part="status", class_="soft"),
        key_form,
        el("ul", data_part="uploads"),
        el("div", data_part="list"),
        el("div", data_part="more"),
        None if scene.reads_only else _link_dialog(),
        class_="buckets",
    )


def _create_bucket_button(scene: PageContext) -> Markup | None:
    """Render the administrators' form or else a button that uses S3, where only the name can select a project."""
    if not (projects := scene.projects("s3.admin")):
        return None
    if scene.directory is not None and (form := button(scene, "s3 bucket create")):
        return el("span", form, data_part="create")
    rule = "Use 3 to 63 lower-case letters, digits, dots and hyphens. The name is unique in the cluster."
    rule += f" To choose its project, begin it with that name, as in {projects[-1]}-data." if len(projects) > 1 else ""
    return el("button", "Create bucket", type="button", data_part="create", data_help=rule)


def _link_dialog() -> Markup:
    lives = (el("option", label, value=seconds, selected=seconds == 3600) for seconds, label in _LINK_LIVES.items())
    form = el(
        "form",
        el("h2", "Share", id="share-title"),
        el("p", "Anybody who has this link can download the object, until it expires or you lose your own access."),
        el("label", "Valid for", el("select", lives, name="seconds")),
        _field("Presigned link", name="url", readonly=True),
        el("p", role="status", data_part="share"),
        el("p", el("button", "Copy link", type="button", data_part="copy"), " ", el("button", "Close")),
        method="dialog",
    )
    return el("dialog", form, data_part="link", aria_labelledby="share-title")


def _query_box() -> Markup:
    """Render the frame that ``query_box.js`` fills in."""
    promql = el("input", name="promql", required=True, placeholder="up", autocomplete="off", spellcheck="false")
    form = el(
        "form",
        el("label", "Tenant", el("select", name="tenant")),
        el("label", "PromQL query", promql, class_="promql"),
        el("label", "Period", viewers.period_choice()),
        el("button", "Run query"),
        hidden=True,
    )
    status = el("span", role="status", class_="soft")
    return el(
        "section",
        el("h2", "Query"),
        form,
        el("p", role="status", class_="soft"),
        el("div", class_="charts"),
        el("div", el("h2", "Firing alerts"), status, class_="toolbar alerts-head"),
        el("div", class_="alerts"),
        class_="query",
    )


def _field(label: Child, **attributes: object) -> Markup:
    return el("label", label, el("input", **attributes))
