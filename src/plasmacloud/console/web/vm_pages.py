"""The VM list, and the page of one VM with its protection status and remedies."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.console.web import components, viewers
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Figure, Level, format_elapsed, is_down
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import Copies, Move, disk_name
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of

_SHOWN = 20


def vms_page(scene: PageContext) -> Page:
    """Render the VM list, starting with the VMs that need attention."""
    inventory, verdict = scene.snapshot.inventory, scene.overview.verdict
    protections = scene.overview.protections
    rows: list[tuple[int, str, list[Child]]] = []
    for vm in inventory.vms.values():
        state, protection, spec = state_of(vm, inventory), protections.get(vm.name), vm.spec
        host = vm.owner.host if vm.owner is not None else ""
        rank = 0 if is_down(vm, inventory) else 1 if protection is not None and not protection.protected else 2
        why = reason_of(vm, inventory) or (protection.why if protection is not None else "")
        cells: list[Child] = [
            components.link("vms", vm.name),
            el("b", f"✕ {state}", class_="fail") if rank == 0 else state,
            components.link("hosts", host) if host else "–",
            _protected(protection),
            components.size(spec.memory_mib) if spec is not None else "–",
            spec.image if spec is not None else "–",
            why,
        ]
        rows.append((rank, vm.name, cells))
    count = [f"{verdict.up} of {verdict.wanted} ", el("small", "VMs up")]
    safe = sum(each.protected for each in protections.values())
    level = (
        Level.FAIL if any(rank == 0 for rank, *_ in rows) else Level.PASS if safe == len(protections) else Level.WARN
    )
    head = ["VM", "state", "host", "protected", "memory", "image", "why"]
    return Page(
        title="VMs",
        at="/vms",
        said=f"{verdict.up} of {verdict.wanted} VMs up",
        hint="vm launch ticker clock",
        top={
            "verdict": components.banner(level, f"{safe} of {len(protections)} VMs are protected", count),
            "vms": components.table(head, (cells for *_, cells in sorted(rows, key=lambda row: row[:2])), label="VMs"),
        },
    )


def _protected(protection: Protection | None) -> Child:
    if protection is None:
        return "–"
    return el("b", "✓ yes", class_="pass") if protection.protected else el("b", "! no", class_="warn")


def vm_page(scene: PageContext, name: str) -> Page | None:
    """Render a VM's page, or return None if there is no such VM."""
    inventory = scene.snapshot.inventory
    vm = inventory.vms.get(name)
    if vm is None:
        return None
    now_ns = scene.overview.now_ns
    protection, state = scene.overview.protections.get(name), state_of(vm, inventory)
    level, headline = _headline(vm, protection, state, down=is_down(vm, inventory))
    host = vm.owner.host if vm.owner is not None else ""
    count: Child = [f"{state.capitalize()} ", el("small", "on ", components.link("hosts", host)) if host else ""]
    why = reason_of(vm, inventory) or (protection.why if protection is not None else "")
    advice = tuple(each for each in scene.overview.advice if each.subject in (name, host))
    cure = components.command(advice[0].command) if advice and advice[0].cures and level is not Level.PASS else None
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
                el("p", el("span", why, "."), cure, class_="why") if why else None,
                components.figures(_figures(scene, vm)),
            ),
            "facts": _facts(vm, scene.snapshot.inventory),
            "actions": _actions(vm, state),
            **viewers.vm_parts(scene, vm),
        },
        columns=(
            {"needs": components.panel("Protection requirements", _needs(scene, vm, protection))},
            {"events": components.panel("Events", components.event_list(happened[:_SHOWN], now_ns))},
            {"moves": components.panel("Moves", _moves(scene.snapshot.moves.get(name, ()), now_ns))},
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
        number = len(copies.complete)
        found.append(
            Figure(f"{number} cop{'y' if number == 1 else 'ies'}", f"of its disk: {scene.snapshot.disks.say(copies)}")
        )
    took = [move for move in scene.snapshot.moves.get(vm.name, ()) if move.running_ns and move.detected_ns]
    if took:
        last = took[-1]
        found.append(Figure(format_elapsed(last.running_ns - last.detected_ns), f"for its last start ({last.cause})"))
    if vm.owner is not None:
        found.append(Figure(str(vm.owner.generation), "is its generation: older ones cannot write to its disk"))
    return found


def _copies(scene: PageContext, vm: Vm) -> Copies | None:
    return scene.snapshot.disks.copies.get(disk_name(vm.name, vm.spec.uuid)) if vm.spec is not None else None


def _facts(vm: Vm, inventory: Inventory) -> Markup:
    spec = vm.spec
    if spec is None:
        return el("p", "This VM is being deleted.", class_="soft")
    facts = [f"{spec.cpus} CPU", components.size(spec.memory_mib), spec.image, f"pool {spec.pool}"]
    facts += [f"network {requested_network(spec)}"] if requested_network(spec) != "none" else []
    facts += [f"priority {spec.priority}"] if spec.priority else []
    facts += [f"guest {health}"] if (health := health_of(vm, inventory)) else []
    facts += [*vm.guest.addresses, *(f"#{tag}" for tag in spec.tags)]
    return el("p", (el("span", fact) for fact in facts), class_="facts soft")


def _actions(vm: Vm, state: str) -> Markup:
    """Render the actions that apply to the VM's current state."""
    verbs = ["start"]
    if vm.spec is not None and vm.spec.running and state != "failed":
        verbs = ["resume", "stop"] if vm.spec.paused else ["stop", "restart", "pause", "migrate"]
    commands = [components.command(f"plasma vm {verb} {vm.name}") for verb in verbs]
    return el("div", commands, class_="acts", role="group", aria_label="Actions")


def _needs(scene: PageContext, vm: Vm, protection: Protection | None) -> Markup:
    """Render each requirement for protection, and whether it is met."""
    if protection is None:
        return el("p", "This VM is not meant to be running, so it needs no protection.", class_="soft")
    store, copies, inventory = scene.snapshot.store, _copies(scene, vm), scene.snapshot.inventory
    pool = vm.spec.pool if vm.spec is not None else ""
    spare = store is None or store.spare > 0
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
    return components.table(["when", "why", "where", "took"], rows, label="Moves")
