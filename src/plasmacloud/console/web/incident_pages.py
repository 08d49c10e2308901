"""Incident pages: a lost host and the recovery timeline of each of its VMs, live and in retrospect."""

from typing import Final

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import format_elapsed
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.overview_page import incident_table, outage_table
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.incidents import describe_incident
from plasmacloud.operations.health.verdict import Figure, Level
from plasmacloud.vmc.model.incidents import Incident, Recovery, RecoveryState

_SAME_NS: Final = 60 * 10**9
"""Tolerance for the time in an incident URL, which may predate the controller's record of when it saw the loss."""


def incidents_page(scene: PageContext) -> Page:
    """Render the recorded outages, failovers and other losses of hosts."""
    now = scene.overview
    running = next((each for each in now.incidents if each.under_way), None)
    headline = running.what if running is not None else "No failover is in progress"
    level = Level.FAIL if running is not None else Level.PASS
    count = f"{len(now.incidents) + len(now.outages)} recorded"
    return Page(
        title="Incidents",
        at="/incidents",
        said=headline,
        top={
            "verdict": components.heading("Incidents", [components.status(level, headline), count]),
            "outages": outage_table("Outages", now.outages, now.now_ns),
            "incidents": components.panel("Failovers", incident_table(now.incidents, now.now_ns)),
        },
    )


def incident_page(scene: PageContext, name: str) -> Page | None:
    """Render an incident. Its clock runs while VMs are recovering, and then shows the total time."""
    incident = _find(scene.overview.incidents, name)
    if incident is None:
        return None
    now_ns = scene.overview.now_ns
    waiting = [each for each in incident.returns if each.way is RecoveryState.WAITS]
    if incident.under_way:
        ago = [" ", components.running_clock(incident.began_ns, now_ns), " ago"] if incident.began_ns else []
        level, headline = Level.FAIL, [incident.what, *ago]
    else:
        level = Level.WARN if waiting or not (incident.returns or incident.ended_ns) else Level.PASS
        headline = [describe_incident(incident)]
    count = f"{incident.back} of {len(incident.returns)} back" if incident.under_way else None
    advice = tuple(each for each in scene.overview.advice if each.subject == incident.host and not incident.ended_ns)
    return Page(
        title=f"{level.sign} {incident.what}",
        at="/incidents",
        said=f"{incident.back} of {len(incident.returns)} VMs back",
        top={
            "verdict": components.heading(
                f"Failover of {incident.host}",
                [components.status(level, headline), count],
                components.step_list(incident, now_ns) if incident.returns else None,
                components.figures(_figures(scene, incident)),
            ),
            "race": components.panel(
                f"Recovery per VM, in seconds since {incident.host} was last seen",
                _race(scene, incident, now_ns) if incident.returns else None,
            ),
        },
        columns=(
            {"advice": components.panel(f"If {incident.host} stays down", components.advice_list(scene, advice, ""))},
        ),
    )


def _find(incidents: tuple[Incident, ...], name: str) -> Incident | None:
    host, _, detected = name.rpartition("-")
    if not detected.isdecimal() or len(detected) > 20:
        return None
    at_ns = int(detected) * 1_000_000
    near = [each for each in incidents if each.host == host and abs(each.detected_ns - at_ns) < _SAME_NS]
    return min(near, key=lambda each: abs(each.detected_ns - at_ns), default=None)


def _figures(scene: PageContext, incident: Incident) -> list[Figure]:
    earlier = [
        each.took_ns
        for each in scene.overview.incidents
        if each.took_ns and each is not incident and each.detected_ns < incident.detected_ns and not each.restarted
    ]
    waiting = [each.vm for each in incident.returns if each.way is RecoveryState.WAITS]
    found = [Figure(str(len(waiting)), f"VMs waiting for capacity or for {incident.host}")] if waiting else []
    if incident.ended_ns > incident.detected_ns:
        found.append(Figure(format_elapsed(incident.ended_ns - incident.began_ns), f"{incident.host} was absent for"))
    if earlier:
        found.append(Figure(format_elapsed(max(earlier[:3])), "Slowest earlier failover"))
    return found


def _race(scene: PageContext, incident: Incident, now_ns: int) -> Markup:
    """Render a timeline for each VM, all on the same scale."""
    end_ns = now_ns if incident.under_way else incident.began_ns + incident.took_ns
    span_ns = max(end_ns - incident.began_ns, 1)
    rows: list[list[Child]] = [
        [_vm(scene, each, incident), *_lane(each, incident, end_ns, span_ns)] for each in incident.returns
    ]
    return components.table(["VM", "timeline", "back after", "restarted on"], rows, label="Recovery per VM")


def _vm(scene: PageContext, each: Recovery, incident: Incident) -> Child:
    """Link to the VM, unless it is gone or another one has its name now."""
    vm = scene.snapshot.inventory.vms.get(each.vm)
    is_same = vm is not None and vm.spec is not None and not 0 < incident.detected_ns < vm.spec.created_ns
    return components.link("vms", each.vm) if is_same else each.vm


def _lane(each: Recovery, incident: Incident, end_ns: int, span_ns: int) -> list[Child]:
    placed_ns = each.fenced_ns or each.placed_ns or end_ns
    until_ns = each.back_ns or end_ns
    shares = [100 * max(0, at_ns) / span_ns for at_ns in (placed_ns - incident.began_ns, until_ns - placed_ns)]
    done = each.way is RecoveryState.BACK
    lane = el(
        "div",
        el("i", class_="before", style=f"--s:{min(shares[0], 100):.2f}%"),
        el("i", class_="after back" if done else "after", style=f"--s:{min(shares[1], 100):.2f}%"),
        class_="track",
        aria_hidden="true",
    )
    if each.way is RecoveryState.WAITS:
        return ["", el("b", "! waiting", class_="warn"), each.why]
    if each.way is RecoveryState.OVER:
        return ["", "stopped or deleted", ""]
    took: Child = ["✓ ", format_elapsed(each.back_ns - incident.began_ns)] if each.back_ns else "starting"
    return [lane, took, each.to]
