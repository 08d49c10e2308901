"""The page of one VM: its state and actions, and below them the content of one tab."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import format_elapsed
from plasmacloud.console.web import components, viewers
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.model import YES
from plasmacloud.console.web.layout import Page, Parts
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.task_pages import tasks_panel
from plasmacloud.console.web.vm_backups_panel import backups_panel
from plasmacloud.console.web.vm_cloud_init_panel import cloud_init_panel
from plasmacloud.console.web.vm_devices import disks_panel, machine_panel, nics_panel, snapshots_panel
from plasmacloud.console.web.vm_summary import summary_columns
from plasmacloud.console.web.vm_tabs import SUMMARY, TABS, tab_bar
from plasmacloud.operations.health.verdict import Level, is_down
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import Move
from plasmacloud.vmc.service.vm_state import reason_of, state_of

_SHOWN = 20


def vm_page(scene: PageContext, path: str) -> Page | None:
    """Render the page at ``NAME`` or ``NAME/TAB``, or return None if there is no such VM or tab."""
    name, _, tab = path.partition("/")
    vm, tab = scene.snapshot.inventory.vms.get(name), tab or SUMMARY
    if vm is None or tab not in TABS:
        return None
    state = state_of(vm, scene.snapshot.inventory)
    columns, bottom = _content(scene, vm, tab)
    return Page(
        title=f"{name} ({state})",
        at="/vms",
        said=f"{name} is {state}",
        assets=viewers.ASSETS,
        top={
            "verdict": _heading(scene, vm, state),
            "actions": el("div", tab_bar(scene, name, tab), _actions(scene, vm, state), class_="tab-row"),
        },
        columns=columns,
        bottom=bottom,
    )


def _content(scene: PageContext, vm: Vm, tab: str) -> tuple[tuple[Parts, ...], Parts]:
    """Render a tab's columns and the parts below them. Live updates need the same part IDs in every state."""
    has_guest = bool(viewers.host_of_guest(vm))
    match tab:
        case "console":
            return (), viewers.vm_consoles(scene, vm)
        case "hardware":
            devices = {"disks": disks_panel(scene, vm, vm.spec) if vm.spec else Markup()}
            devices["nics"] = nics_panel(scene, vm) if vm.spec else Markup()
            return ({"machine": machine_panel(vm)}, devices), {}
        case "cloud-init":
            return (), {"cloud-init": cloud_init_panel(scene, vm)}
        case "snapshots":
            return (), {"snapshots": snapshots_panel(scene, vm.name)}
        case "backups":
            return (), {"backups": backups_panel(scene, vm.name)}
        case "history":
            return (), {**_history(scene, vm.name), "usage": Markup() if has_guest else viewers.vm_graphs(vm)}
        case _:
            parts = {"waits": viewers.vm_waits(vm), "usage": viewers.vm_graphs(vm)}
            return summary_columns(scene, vm), parts if has_guest else dict.fromkeys(parts, Markup())


def _heading(scene: PageContext, vm: Vm, state: str) -> Markup:
    """Render the VM's name and state and, if something is wrong, the reason and the remedy."""
    inventory, protection = scene.snapshot.inventory, scene.overview.protections.get(vm.name)
    host = vm.owner.host if vm.owner is not None else ""
    summary = [el("span", components.state(state), host and [" on ", components.host_link(scene, host)], id="state")]
    why, needs_help = reason_of(vm, inventory), is_down(vm, inventory) or state == "unreachable"
    if protection is not None and not needs_help:
        why, needs_help = why or protection.why, not protection.protected
        text = f"{'not ' * needs_help}protected against a host failure"
        summary.append(components.status(Level.WARN if needs_help else Level.PASS, text))
    if not needs_help:
        return components.heading(vm.name, [summary, why])
    advice = next((each for each in scene.overview.advice if each.subject in (vm.name, host)), None)
    cure = components.command(scene, advice.command) if advice and advice.cures else None
    return components.heading(vm.name, summary, why and el("p", el("span", f"Reason: {why}."), cure, class_="why"))


def _actions(scene: PageContext, vm: Vm, state: str) -> Markup:
    """Render the actions that apply to the VM's current state."""
    if vm.spec is None or vm.spec.deleted:
        return actions()
    verbs = ["start"]
    if vm.spec.running and state not in ("failed", "stopped"):
        verbs = ["resume", "stop"] if vm.spec.paused else ["stop", "restart", "reset", "pause", "migrate"]
    return actions(
        button(scene, "vm stop", "Power off", name=vm.name, force=YES) if state == "stopping" else None,
        *(button(scene, f"vm {verb}", name=vm.name) for verb in (*verbs, "set")),
        button(scene, "vm rename", vm=vm.name) if state == "stopped" else None,
        button(scene, "vm clone", vm=vm.name),
        button(scene, "image create", vm=vm.name),
        button(scene, "vm delete", name=vm.name),
    )


def _history(scene: PageContext, name: str) -> Parts:
    now_ns = scene.overview.now_ns
    events = [each for each in scene.events if each.kind == "vm" and each.name == name]
    parts = {
        "history": tasks_panel(scene, "vm", name, _SHOWN),
        "moves": _moves(scene.snapshot.moves.get(name, ())),
        "events": components.panel("Events", components.event_list(events[:_SHOWN], now_ns)),
    }
    return (
        parts if any(parts.values()) else parts | {"history": el("p", "This VM has no history.", class_="soft empty")}
    )


def _moves(moves: tuple[Move, ...]) -> Markup:
    """Render the VM's moves, newest first."""
    rows: list[list[Child]] = [
        [
            components.moment(move.detected_ns) if move.detected_ns else "–",
            f"{move.cause}, not done: {move.problem}"
            if move.problem
            else "; ".join(filter(None, (move.cause, move.cpu_fallback))),
            f"{move.from_host} → {move.to_host}" if move.from_host else move.to_host,
            format_elapsed(move.running_ns - move.detected_ns) if move.running_ns and move.detected_ns else "–",
        ]
        for move in moves[::-1][:_SHOWN]
    ]
    return components.listing("Moves", ["when", "cause", "host", "duration"], rows)
