"""The page of one VM with its protection status and remedies."""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web import components, viewers
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.task_pages import tasks_panel
from plasmacloud.console.web.vm_backups_panel import backups_panel
from plasmacloud.console.web.vm_devices import disks_panel, nics_panel, snapshots_panel
from plasmacloud.operations.health.verdict import Figure, Level, format_elapsed, is_down
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import Copies, Move
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of

_SHOWN = 20


def vm_page(scene: PageContext, name: str) -> Page | None:
    """Render a VM's page, or return None if there is no such VM."""
    inventory = scene.snapshot.inventory
    vm = inventory.vms.get(name)
    if vm is None:
        return None
    now_ns, spec = scene.overview.now_ns, vm.spec
    protection, state = scene.overview.protections.get(name), state_of(vm, inventory)
    level, headline = _headline(vm, protection, state, down=is_down(vm, inventory))
    host = vm.owner.host if vm.owner is not None else ""
    count: Child = [f"{state.capitalize()} ", el("small", "on ", components.host_link(scene, host)) if host else ""]
    why = reason_of(vm, inventory) or (protection.why if protection is not None else "")
    advice = tuple(each for each in scene.overview.advice if each.subject in (name, host))
    cure = (
        components.command(scene, advice[0].command) if advice and advice[0].cures and level is not Level.PASS else None
    )
    happened = [each for each in scene.events if each.kind == "vm" and each.name == name]
    return Page(
        title=f"{level.sign} {headline}",
        at="/vms",
        said=f"{name} is {state}",
        hint=f"vm migrate {name}",
        assets=viewers.ASSETS,
        top={
            "verdict": components.banner(
                level,
                headline,
                count,
                el("p", el("span", f"Reason: {why}."), cure, class_="why") if why else None,
                components.figures(_figures(scene, vm)),
            ),
            "facts": _facts(vm, scene.snapshot.inventory),
            "actions": _actions(scene, vm, state),
            **viewers.vm_parts(scene, vm),
            "backups": backups_panel(scene, name),
            "history": tasks_panel(scene, "vm", name),
        },
        columns=(
            {
                "disks": disks_panel(scene, vm, spec) if spec else join(None),
                "needs": components.panel("Protection requirements", _needs(scene, vm, protection)),
            },
            {
                "nics": nics_panel(scene, vm) if spec else join(None),
                "events": components.panel("Events", components.event_list(happened[:_SHOWN], now_ns)),
            },
            {
                "snapshots": snapshots_panel(scene, name),
                "moves": components.panel("Moves", _moves(scene.snapshot.moves.get(name, ()), now_ns)),
            },
        ),
    )


def _headline(vm: Vm, protection: Protection | None, state: str, *, down: bool) -> tuple[Level, str]:
    if down or state == "unreachable":
        return Level.FAIL, f"{vm.name} is down" if down else f"{vm.name} has lost its host"
    if protection is None:
        return Level.PASS, f"{vm.name} is {state}"
    return (
        (Level.PASS, f"{vm.name} is protected") if protection.protected else (Level.WARN, f"{vm.name} is not protected")
    )


def _figures(scene: PageContext, vm: Vm) -> list[Figure]:
    copies = _copies(scene, vm)
    found = []
    if copies is not None:
        found.append(Figure(str(len(copies.complete)), "Complete copies of its disk"))
    moves = [move for move in scene.snapshot.moves.get(vm.name, ()) if move.running_ns and move.detected_ns]
    if moves:
        took = format_elapsed(moves[-1].running_ns - moves[-1].detected_ns)
        found.append(Figure(took, f"Duration of its last start ({moves[-1].cause})"))
    if vm.owner is not None:
        found.append(Figure(str(vm.owner.generation), "Generation (older ones are fenced)"))
    return found


def _copies(scene: PageContext, vm: Vm) -> Copies | None:
    return scene.snapshot.disks.copies.get(vm.spec.disk) if vm.spec is not None else None


def _facts(vm: Vm, inventory: Inventory) -> Markup:
    spec = vm.spec
    if spec is None:
        return el("p", "This VM is being deleted.", class_="soft")
    facts = [
        components.counted(spec.cpus, "vCPU"),
        components.size(spec.memory_mib),
        spec.declared_image,
        f"pool {spec.pool}",
    ]
    facts += [f"network {requested_network(spec)}"] if requested_network(spec) != "none" else []
    facts += [f"priority {spec.priority}"] if spec.priority else []
    facts += [f"guest {health}"] if (health := health_of(vm, inventory)) else []
    facts += [*vm.guest.addresses, *(f"#{tag}" for tag in spec.tags)]
    return el("p", (el("span", fact) for fact in facts), class_="facts soft")


def _actions(scene: PageContext, vm: Vm, state: str) -> Markup:
    """Render the actions that apply to the VM's current state."""
    if vm.spec is None or vm.spec.deleted:
        return actions()
    verbs = ["start"]
    if vm.spec.running and state not in ("failed", "stopped"):
        verbs = ["resume", "stop"] if vm.spec.paused else ["stop", "restart", "pause", "migrate"]
    return actions(
        *(button(scene, f"vm {verb}", name=vm.name) for verb in (*verbs, "set")),
        button(scene, "vm rename", vm=vm.name) if state == "stopped" else None,
        button(scene, "vm clone", vm=vm.name),
        button(scene, "vm delete", name=vm.name),
    )


def _needs(scene: PageContext, vm: Vm, protection: Protection | None) -> Markup:
    """Render each requirement for protection, and whether it is met."""
    if protection is None:
        return el("p", "This VM is not meant to be running, so it needs no protection.", class_="soft")
    store, copies, inventory = scene.snapshot.store, _copies(scene, vm), scene.snapshot.inventory
    pool = vm.spec.pool if vm.spec is not None else ""
    spare = store is None or store.is_redundant
    room = protection.protected or not spare
    rows: list[list[Child]] = [
        ["failover capacity", _holds(room, "available on another host" if room else protection.why)],
        ["pool", _holds(pool in inventory.pools, f"{pool} is {'' if pool in inventory.pools else 'not '}online")],
        ["quorum", _holds(spare, "the store can lose a member" if spare else "the store cannot lose a member")],
    ]
    if copies is not None:
        rows.append(["disk replica", _holds(scene.snapshot.disks.is_safe(copies), scene.snapshot.disks.say(copies))])
    return components.table([], rows, label="Protection requirements")


def _holds(good: bool, says: str) -> Markup:
    return el("span", el("b", "✓" if good else "!", class_="pass" if good else "warn"), f" {says}")


def _moves(moves: tuple[Move, ...], now_ns: int) -> Markup:
    """Render the VM's moves, newest first."""
    if not moves:
        return el("p", "No moves yet.", class_="soft")
    rows: list[list[Child]] = [
        [
            components.moment(move.detected_ns, now_ns) if move.detected_ns else "–",
            f"{move.cause}, not done: {move.problem}" if move.problem else move.cause,
            f"{move.from_host} → {move.to_host}" if move.from_host else move.to_host,
            format_elapsed(move.running_ns - move.detected_ns) if move.running_ns and move.detected_ns else "–",
        ]
        for move in moves[::-1][:_SHOWN]
    ]
    return components.table(["when", "cause", "host", "duration"], rows, label="Moves")
