"""The host list, and the page of one host with its failover plan."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted
from plasmacloud.console.web import components, viewers
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.machine_page import machine_page, other_machines
from plasmacloud.console.web.machine_panels import drives_panel, machine_facts, roles_panel
from plasmacloud.console.web.overview_page import incident_table
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.task_pages import tasks_panel
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.operations.health.overview import HostLine
from plasmacloud.operations.health.verdict import Figure, Level
from plasmacloud.vmc.controller.repair.starts import predict_failover

_SHOWN = 20
_EFFECTS = {
    Effect.NOTE: "Note",
    Effect.WARN: "Warning",
    Effect.AVOID: "Other hosts get VMs first",
    Effect.MIGRATE: "VMs migrate to healthy hosts",
    Effect.EVACUATE: "VMs migrate to healthy hosts, or restart there",
}


def hosts_page(scene: PageContext) -> Page:
    """Render the host list, starting with the hosts that the cluster cannot afford to lose."""
    now = scene.overview
    lines = tuple(sorted(now.hosts, key=lambda line: (line.may_die is not False, line.may_die is None)))
    alive = [line for line in lines if line.may_die is not None]
    safe = sum(bool(line.may_die) for line in alive)
    level, said = Level.PASS, "Any one host may die"
    if safe < len(alive) or not alive:
        level, said = (
            Level.WARN,
            f"{len(alive) - safe} of {len(alive)} hosts must not die" if alive else "No host is alive",
        )
    elif unhealthy := sum(line.status.state == "unhealthy" for line in alive):
        level, said = Level.WARN, f"{unhealthy} of {len(alive)} hosts {'is' if unhealthy == 1 else 'are'} unhealthy"
    count = f"{len(alive)} of {len(lines)} alive"
    rows: list[list[Child]] = [
        [
            components.link("hosts", line.status.name),
            components.state(line.status.state),
            line.status.accelerator or "–",
            line.status.qemu or "–",
            line.status.drain.reason if line.status.drain else "",
            _actions(scene, line),
        ]
        for line in lines
    ]
    return Page(
        title="Hosts",
        at="/hosts",
        said=said,
        top={
            "verdict": components.heading("Hosts", [components.status(level, said), count]),
            "hosts": components.host_map(lines),
            "table": components.listing(
                "Details",
                ["host", "state", "acceleration", "QEMU", "drain reason", components.ACTIONS],
                rows,
                "There are no hosts yet.",
            ),
            "machines": other_machines(scene),
        },
    )


def host_page(scene: PageContext, name: str) -> Page | None:
    """Render a host's page, or return None if there is no such machine."""
    line = next((line for line in scene.overview.hosts if line.status.name == name), None)
    if line is None:
        return machine_page(scene, name)
    now_ns, status = scene.overview.now_ns, line.status
    level = Level.FAIL if line.may_die is None else Level.PASS if line.may_die else Level.WARN
    headline = f"{name} " + {None: f"is {status.state}", True: "is safe to lose", False: "must not die"}[line.may_die]
    if line.drain:
        headline = f"{name} is {line.drain}" + ("" if line.may_die else ", and must not die")
    explanation = f"If it fails: {line.says}" if line.may_die and status.vms and not line.drain else line.says
    explanation += f". Its VMs {line.restart.clause}." if line.restart and status.vms else ""
    conditions = [each for each in scene.overview.conditions if each.machine == name]
    if line.may_die is not None and conditions and conditions[0].effect.includes(Effect.WARN):
        level, headline = Level.FAIL if conditions[0].down else Level.WARN, f"{name} {conditions[0].summary}"
    summary = [components.status(level, headline), counted(len(status.vms), "VM")]
    happened = [each for each in scene.events if each.kind == "host" and each.name == name]
    lost = tuple(each for each in scene.overview.incidents if each.host == name)
    return Page(
        title=f"{level.sign} {headline}",
        at="/hosts",
        said=headline,
        assets=viewers.ASSETS,
        top={
            "verdict": components.heading(
                name, summary, el("p", el("span", explanation), class_="why"), _figures(line)
            ),
            "facts": machine_facts(scene, name),
            "actions": _actions(scene, line),
            "hosts": components.host_map((line,)),
            "conditions": components.panel("Conditions", _conditions(scene, conditions)),
            "machine": el(
                "div", (el("section", panel(scene, name)) for panel in (roles_panel, drives_panel)), class_="pair"
            ),
            **viewers.host_parts(scene, name),
            "history": tasks_panel(scene, "host", name),
            "what-if": components.panel(f"If {name} died now", _what_if(scene, name)),
        },
        columns=(
            {"incidents": components.panel("Failovers", incident_table(lost[:_SHOWN], now_ns) if lost else None)},
            {"events": components.panel("Events", components.event_list(happened[:_SHOWN], now_ns))},
        ),
    )


def _conditions(scene: PageContext, conditions: list[Condition]) -> Markup:
    if not conditions:
        return Markup()
    rows: list[list[Child]] = [
        [_check(each), each.sentence, _EFFECTS[each.effect], each.command and components.command(scene, each.command)]
        for each in conditions
    ]
    return components.table(["check", "problem", "effect", "next step"], rows, label="Conditions of this host")


def _check(condition: Condition) -> Child:
    if not condition.effect.includes(Effect.WARN):
        return condition.kind
    level = Level.FAIL if condition.down else Level.WARN
    return el("b", f"{level.sign} {condition.kind}", class_=level.value)


def _figures(line: HostLine) -> Markup:
    status = line.status
    found = []
    if status.memory_mib is not None and status.memory_taken_mib is not None:
        free = max(0, status.memory_mib - status.memory_taken_mib)
        found.append(Figure(components.of_size(free, status.memory_mib), "Memory free for VMs"))
    if status.cpus is not None:
        found.append(Figure(f"{status.cpus_taken or 0} on {counted(status.cpus, 'CPU')}", "Allocated vCPUs"))
    if status.accelerator is not None:
        found.append(Figure(status.accelerator, f"Accelerator of QEMU {status.qemu}"))
    return components.figures(found)


def _actions(scene: PageContext, line: HostLine) -> Markup:
    """Render the actions that apply to the host's current state."""
    verbs = ("confirm-dead", "remove") if line.may_die is None else ("undrain",) if line.status.drain else ("drain",)
    return actions(*(button(scene, f"host {verb}", name=line.status.name) for verb in verbs))


def _what_if(scene: PageContext, name: str) -> Markup:
    choices = predict_failover(scene.snapshot.inventory, [name])
    if not choices:
        return Markup()
    rows: list[list[Child]] = [
        [
            components.link("vms", vm),
            components.link("hosts", choice.host) if choice.host else el("b", "! nowhere", class_="warn"),
            choice.why,
        ]
        for vm, choice in choices.items()
    ]
    return components.table(["VM", "would restart on", "reason"], rows, label=f"If {name} died now")
