"""The overview page: whether the cluster can survive the loss of a machine, and what to do if not."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import format_elapsed
from plasmacloud.console.web import components
from plasmacloud.console.web.backups_page import backup_alarm
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.outages import Outage, format_length
from plasmacloud.operations.health.overview import MachineLine
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.verdict import judge_vms
from plasmacloud.vmc.model.incidents import Incident
from plasmacloud.vmc.service.space_outlook import space_of
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.storage.shared.disks.placement import Placement

_SHOWN = 8
_EVENTS = 12


def overview_page(scene: PageContext) -> Page:
    """Render the state of the cluster or, for a user who has roles only in projects, that of their VMs."""
    if not scene.sees_cluster:
        return _project_overview(scene)
    now, snapshot = scene.overview, scene.snapshot
    verdict = now.verdict
    running = next((incident for incident in now.incidents if incident.under_way), None)
    tried = [[f"last {what}", now.last_tried.get(what, "never")] for what in ("drill", "backup")]
    return Page(
        title=f"{verdict.level.sign} {verdict.headline}",
        at="/",
        said=f"{verdict.headline}. {verdict.count} VMs up",
        top={
            "verdict": components.verdict(scene, running),
            "backups": backup_alarm(scene),
            "hosts": components.host_map(now.hosts) if verdict.is_current else _machine_table(now.machines),
        },
        columns=(
            {
                "first-steps": _first_steps(scene),
                "advice": components.panel("Advice", components.advice_list(scene, now.advice, "Nothing to do.")),
                "troubles": components.panel("Warnings", components.advice_list(scene, scene.warnings, "")),
                "outages": outage_table("Recent outages", now.outages[:_SHOWN], now.now_ns),
                "incidents": components.panel("Recent failovers", incident_table(now.incidents[:_SHOWN], now.now_ns)),
            },
            {
                "store": components.panel("Control plane", store_table(now.store)),
                "pools": components.panel("Pools", pool_table(snapshot)),
                "tried": components.panel("Recovery tests", components.table([], tried, label="Recovery tests")),
            },
            {"events": components.panel("Events", components.event_list(scene.events[:_EVENTS], now.now_ns))},
        ),
    )


def _project_overview(scene: PageContext) -> Page:
    now, vms = scene.overview, [vm for vm in scene.snapshot.inventory.vms.values() if scene.selects(vm.name)]
    verdict = judge_vms(scene.snapshot, vms, now.protections)
    advice = tuple(each for each in now.advice if scene.selects(each.subject))
    events = [each for each in scene.events if scene.selects(each.name)]
    count = components.vms_up(verdict, len(vms))
    return Page(
        title=f"{verdict.level.sign} {verdict.headline}",
        at="/",
        said=f"{verdict.headline}. {verdict.count} VMs up",
        top={
            "verdict": components.banner(verdict.level, verdict.headline, count),
            "actions": actions(button(scene, "vm create"), button(scene, "image import")),
        },
        columns=(
            {"advice": components.panel("Advice", components.advice_list(scene, advice, "Nothing to do."))},
            {"events": components.panel("Events", components.event_list(events[:_EVENTS], now.now_ns))},
        ),
    )


def outage_table(title: str, outages: tuple[Outage, ...], now_ns: int) -> Markup:
    rows: list[list[Child]] = [
        [
            components.moment(each.ended_ns, now_ns),
            each.what,
            format_length(each.took_ns),
            f"{each.paused_guests}, for up to {format_length(each.paused_ns)}" if each.paused_guests else "–",
        ]
        for each in outages
    ]
    return components.listing(title, ["ended", "incident", "duration", "guests paused"], rows)


def _machine_table(machines: tuple[MachineLine, ...]) -> Markup:
    """Render what the machines say themselves, in place of the outdated host map."""
    rows: list[list[Child]] = [[it.name, it.says] for it in machines] or [["all", "unknown without a quorum"]]
    return components.panel("Machines", components.table([], rows, label="Machines"))


def incident_table(incidents: tuple[Incident, ...], now_ns: int) -> Markup:
    if not incidents:
        text = "None yet. To test a failover, power off a host that is marked 'safe to lose'."
        return el("p", text, class_="soft")
    rows = []
    for each in incidents:
        moving = len(each.returns)
        rows.append(
            [
                components.moment(each.detected_ns, now_ns) if each.detected_ns else "–",
                components.link("incidents", each.id, each.what),
                f"{each.back} of {moving}" if moving else "none had to move",
                "now" if each.under_way else format_elapsed(each.took_ns) if each.took_ns else "–",
            ]
        )
    return components.table(["when", "incident", "VMs back", "duration"], rows, label="Failovers")


def store_table(store: StoreHealth | None) -> Markup:
    """Render the store's quorum and leader."""
    if store is None:
        return el("p", "The store is etcd, which does not report the health of its members here.", class_="soft")
    answering = len(store.members) - len(store.silent)
    spare = {0: "none may be lost", 1: "one may be lost"}.get(store.spare, f"{store.spare} may be lost")
    if store.alarms or store.broken_links:
        spare = "one may be lost" if store.is_redundant else store.obstacle() or "not every member may be lost"
    rows: list[list[Child]] = [
        ["members online", f"{answering} of {len(store.members)}; {spare if store.spare >= 0 else 'no quorum'}"],
        ["leader", f"{store.leader or 'none'}, term {store.term}"],
    ]
    if store.silent:
        rows.append(["unreachable", ", ".join(store.silent)])
    return components.table([], rows, label="Control plane")


def _first_steps(scene: PageContext) -> Markup:
    if scene.snapshot.inventory.vms or scene.reads_only:
        return Markup()
    steps = {"/images": "Add an image", "/vms": "Create a VM", "/backups": "Add a backup destination and a job"}
    return components.panel("First steps", el("ol", (el("li", el("a", text, href=to)) for to, text in steps.items())))


def pool_table(snapshot: Snapshot) -> Markup:
    pools, disks = snapshot.inventory.pools, snapshot.disks
    if not (pools or disks.offline):
        return el("p", "No pool is online.", class_="soft")
    rows, placement = [], Placement(snapshot.inventory, disks)
    for name in pools:
        servers = sorted(server.name for server in disks.servers.values() if server.pool == name)
        servers += [f"{server.name} (offline)" for server in disks.offline.values() if server.pool == name]
        copies, space = disks.of(name).values(), space_of(placement, disks.active(name).values())
        rows.append(
            [
                name,
                "full" if disks.is_full(name) else components.size(placement.free_bytes(name) >> 20),
                space.time_left,
                ", ".join(servers),
                f"{sum(map(disks.is_safe, copies))} of {len(copies)}",
            ]
        )
    offline = sorted({server.pool for server in disks.offline.values()} - pools.keys())
    rows += [[name, "–", "–", "all are offline", f"0 of {len(disks.of(name))}"] for name in offline]
    return components.table(["pool", "free", "full in", "servers", "replicated disks"], rows, label="Pools")
