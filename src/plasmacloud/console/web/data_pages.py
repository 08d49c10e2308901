"""The Objects and Metrics pages: replication health of LightningStor and FlareDB."""

from plasmacloud.base.markup import el
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.flaredb.health import MetricsHealth, judge_metrics, region_rows
from plasmacloud.lightningstor.health import ObjectHealth, describe_healing, disk_rows, object_health
from plasmacloud.operations.health.verdict import Level


def objects_page(scene: PageContext) -> Page:
    """Render LightningStor's disks and servers."""
    layout = scene.snapshot.objects
    health, servers = object_health(layout), [[each.name, each.url] for each in layout.servers.values()]
    nothing = ["Give three machines the role ", el("code", "[objects]"), "."]
    healing = el("p", describe_healing(layout), class_="why") if layout.healing.running else None
    return Page(
        title="Objects",
        at="/objects",
        said=health.sentence,
        top={
            "verdict": components.banner(_level(health, used=bool(layout.disks)), health.sentence, None, healing),
            "disks": components.listing(
                "Disks", ["disk", "machine", "path", "state", "size", "free"], disk_rows(layout), nothing
            ),
            "servers": components.listing("Endpoints", ["machine", "URL"], servers, "No server is running."),
        },
    )


def series_page(scene: PageContext) -> Page:
    """Render FlareDB's regions and stores."""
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
        top={
            "verdict": components.banner(_level(health, used=bool(now.tenants)), health.sentence, None, problems),
            "regions": components.listing("Regions", heads, region_rows(now), nothing),
            "stores": components.listing(
                "Stores", ["machine", "URL for Grafana", "replicas"], stores, "No store is running."
            ),
        },
    )


def _level(health: ObjectHealth | MetricsHealth, *, used: bool) -> Level:
    return Level.PASS if health.safe else Level.FAIL if used and not health.serving else Level.WARN
