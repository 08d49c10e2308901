"""The first page: may a machine die now, and what to do about it?"""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import Scene
from plasmacloud.operations.health.incidents import Incident
from plasmacloud.operations.health.snapshot import Snapshot, StoreHealth
from plasmacloud.operations.health.verdict import clock

_SHOWN = 8
_EVENTS = 12


def overview_page(scene: Scene) -> Page:
    """All of it at one glance."""
    now, snapshot = scene.overview, scene.snapshot
    verdict = now.verdict
    running = next((incident for incident in now.incidents if incident.under_way), None)
    tried = [[f"last {what}", now.last_tried.get(what, "never")] for what in ("drill", "backup")]
    return Page(
        title=f"{verdict.level.sign} {verdict.headline}",
        at="/",
        said=f"{verdict.headline}. {verdict.up} of {verdict.wanted} VMs up",
        hint=f"host what-if {now.hosts[0].status.name}" if now.hosts else "vm launch ticker clock",
        top={
            "verdict": components.verdict(verdict, now.advice, running, now.now_ns),
            "hosts": components.host_map(now.hosts),
        },
        columns=(
            {
                "advice": components.panel("Advice", components.advice_list(now.advice, "Nothing to do.")),
                "troubles": components.panel("Before it hurts", components.advice_list(scene.troubles, ""))
                if scene.troubles
                else join(None),
                "incidents": components.panel("Last failovers", incident_table(now.incidents[:_SHOWN], now.now_ns)),
            },
            {
                "store": components.panel("Control plane", store_table(now.store)),
                "pools": components.panel("Pools", pool_table(snapshot)),
                "tried": components.panel("Tried for real", components.table([], tried, label="Tried for real")),
            },
            {"events": components.panel("Events", components.happening_list(scene.happenings[:_EVENTS], now.now_ns))},
        ),
    )


def incident_table(incidents: tuple[Incident, ...], now_ns: int) -> Markup:
    """The newest first."""
    if not incidents:
        text = "None yet. Try one: pull the plug of a host that may die."
        return el("p", text, class_="soft")
    rows = []
    for each in incidents:
        moving = len(each.returns)
        rows.append(
            [
                components.moment(each.detected_ns, now_ns),
                components.link("incidents", each.id, each.what),
                f"{each.back} of {moving}",
                "now" if each.under_way else clock(each.took_ns) if each.took_ns else "–",
            ]
        )
    return components.table(["when", "what", "VMs back", "in"], rows, label="Failovers")


def store_table(store: StoreHealth | None) -> Markup:
    """Its votes and its leader."""
    if store is None:
        return el("p", "The store is an etcd, which does not tell how its members are.", class_="soft")
    answering = len(store.members) - len(store.silent)
    spare = {0: "none may be lost", 1: "one may be lost"}.get(store.spare, f"{store.spare} may be lost")
    rows: list[list[Child]] = [
        ["votes", f"{answering} of {len(store.members)}; {spare if store.spare >= 0 else 'no majority'}"],
        ["leader", f"{store.leader or 'none'}, term {store.term}"],
    ]
    if store.silent:
        rows.append(["silent", ", ".join(store.silent)])
    return components.table([], rows, label="Control plane")


def pool_table(snapshot: Snapshot) -> Markup:
    """Each pool in a row."""
    pools, disks = snapshot.inventory.pools, snapshot.disks
    if not pools:
        return el("p", "None is served.", class_="soft")
    rows = []
    for name, pool in pools.items():
        servers = sorted(server.name for server in disks.servers.values() if server.pool == name)
        copies = disks.of(name).values()
        rows.append(
            [
                name,
                components.size(pool.free_bytes >> 20),
                ", ".join(servers),
                f"{sum(c.in_sync for c in copies)} of {len(copies)}",
            ]
        )
    return components.table(["pool", "free", "servers", "disks on two"], rows, label="Pools")
