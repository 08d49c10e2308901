"""The page that shows what the loss of either site would cost now."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.sites.records import Replicated
from plasmacloud.vmc.sites.status import describe_lacks, site_status

_UNREAD = "The replication of buckets and metrics has not been read yet."
_NEEDED = {"vm": "vm.read", "bucket": "s3.read", "metrics": "metrics.read"}


def site_page(scene: PageContext) -> Page:
    """Render the replicated VMs, buckets and metrics, starting with those that have a problem."""
    now = scene.snapshot
    status = site_status(now.inventory, now.site, now.now_ns, scene.replicated_services)
    summary = status.summary if status.settings.paired or scene.replicated_services is not None else _UNREAD
    items = [item for item in status.items if scene.may_in(_NEEDED[item.kind], EVERYWHERE)]
    lacks = describe_lacks(items) if scene.may_in("cluster.admin", EVERYWHERE) else []  # They name users.

    def row(item: Replicated) -> list[Child]:
        is_local_vm = item.kind == "vm" and item.name in now.inventory.vms
        sign, level = ("✕", "fail") if item.is_urgent else ("!", "warn") if item.problem else ("✓", "pass")
        return [
            components.link("vms", item.name) if is_local_vm else item.name,
            item.kind,
            item.role or "-",
            item.other_role or "-",
            item.lag_text,
            el("b", f"{sign} {item.state_text}", class_=level),
            item.problem,
        ]

    return Page(
        title="Second site",
        at="/site",
        said=f"Replicated items with a problem: {sum(bool(item.problem) for item in items)}",
        top={
            "verdict": components.heading("Second site", summary),
            "pair": el("p", components.status(Level.WARN, status.problem)) if status.problem else Markup(),
            "lacks": el("div", *(el("p", el("b", "! ", class_="warn"), text) for text in lacks)) if lacks else Markup(),
            "tools": el("div", paging.search_box(scene, "Search replicated data"), class_="tools"),
            "replicated": paging.paged_table(
                scene,
                "Replicated data",
                ["name", "kind", "role here", "role there", "lag", "state", "problem"],
                sorted(items, key=lambda item: (not item.is_urgent, not item.problem)),
                words=lambda item: (item.name, item.kind, item.role),
                row=row,
                nothing="No VM is replicated. Begin with plasma site pair and plasma site replicate.",
            ),
        },
    )
