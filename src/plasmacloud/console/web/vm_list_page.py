"""The VM list, with addresses, load, uptime and bulk actions."""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted, format_elapsed
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import FORMS, actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.trash_panel import trash_panel, visible_trash
from plasmacloud.operations.health.verdict import Level, is_down
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.network_names import ip_address
from plasmacloud.vmc.model.running_settings import running_spec
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.vm_state import reason_of, state_of

_BULK_COMMANDS: Final = (
    *("vm start", "vm stop", "vm restart", "vm migrate"),
    *("vm snapshot create", "vm backup create", "vm delete"),
)
_WITH_GUEST: Final = ("running", "migrating", "paused", "io-error", "unresponsive", "stopping")
_MINUTE_NS: Final = 60 * 10**9
_SORT_KEYS: Final[Mapping[str, Callable[[PageContext, Vm], str | float]]] = {
    "VM": lambda _scene, vm: vm.name,
    "state": lambda scene, vm: state_of(vm, scene.snapshot.inventory),
    "host": lambda _scene, vm: vm.owner.host if vm.owner else "",
    "load": lambda scene, vm: -(_load(scene, vm) or 0.0),
    "memory": lambda _scene, vm: -vm.spec.memory_mib if vm.spec else 0,
    "uptime": lambda scene, vm: -_boot(scene, vm)[0],
}
_COLUMNS: Final = ("VM", "state", "host", "address", "load", "vCPUs", "memory", "uptime", "failover", "image", "tags")


def vms_page(scene: PageContext) -> Page:
    """Render the VM list. Unless the user sorts it, it starts with the VMs that need attention."""
    inventory, protections = scene.snapshot.inventory, scene.overview.protections
    vms = [vm for vm in inventory.vms.values() if scene.selects(vm.name)]
    unprotected = {name for name, each in protections.items() if not each.protected}
    vms.sort(key=lambda vm: (not is_down(vm, inventory), vm.name not in unprotected, paging.natural_key(vm.name)))
    paging.sort_items(scene, vms, {column: partial(key, scene) for column, key in _SORT_KEYS.items()})

    def words(vm: Vm) -> list[str]:
        of_spec = [vm.spec.declared_image, *vm.spec.tags, vm.spec.notes] if vm.spec is not None else []
        return [vm.name, state_of(vm, inventory), vm.owner.host if vm.owner else "", *addresses_of(vm), *of_spec]

    states = Counter(state_of(vm, inventory) for vm in vms)
    at_risk = sum(vm.name in unprotected for vm in vms)
    summary = [
        counted(len(vms), "VM"),
        [components.state(state, f"{count:,} {state}") for state, count in states.most_common()],
        components.status(Level.WARN, f"{at_risk:,} not protected") if at_risk else None,
        el("a", f"{deleted:,} in the trash", href="#trash") if (deleted := len(visible_trash(scene))) else None,
    ]
    search, bulk = (
        paging.search_box(scene, "Search by name, state, host, image, address, tag or notes"),
        _bulk_actions(scene),
    )
    return Page(
        title="VMs",
        at="/vms",
        said=f"{states['running']} of {len(vms)} VMs running",
        assets=("bulk.js",),
        top={
            "verdict": components.heading("VMs", summary),
            "tools": el("div", search, actions(button(scene, "vm create")), class_="tools"),
            "bulk": bulk,
            "vms": paging.paged_table(
                scene,
                "VMs",
                [*(paging.sort_link(scene, each) if each in _SORT_KEYS else each for each in _COLUMNS), "remark"],
                vms,
                words=words,
                row=lambda vm: _row(scene, vm),
                nothing="There are no VMs yet. Add an image on the Images page, and then create a VM from it.",
                select=(lambda vm: vm.name) if bulk else None,
            ),
        },
        bottom={"trash": trash_panel(scene)},
    )


def _bulk_actions(scene: PageContext) -> Markup:
    forms = [FORMS[command] for command in _BULK_COMMANDS if FORMS[command].is_offered(scene, {})]
    buttons = [
        el(
            "button",
            form.button,
            type="button",
            class_="risky" if form.warning else None,
            disabled=True,
            data_bulk=form.command,
            data_field=form.fields[0].name,
        )
        for form in forms
    ]
    return actions(el("span", "0 selected", id="selected", role="status"), *buttons) if buttons else Markup()


def _row(scene: PageContext, vm: Vm) -> list[Child]:
    inventory, protection, spec = scene.snapshot.inventory, scene.overview.protections.get(vm.name), running_spec(vm)
    state, host, load = state_of(vm, inventory), vm.owner.host if vm.owner is not None else "", _load(scene, vm)
    remark = reason_of(vm, inventory) or (protection.why if protection is not None else "")
    first, *others = addresses_of(vm) or ["–"]
    return [
        [components.link("vms", vm.name), components.LOCK if spec and spec.deletion_protection else None],
        components.state(state),
        components.host_link(scene, host) if host else "–",
        [first, el("small", f" +{len(others)}", title=", ".join(others)) if others else None],
        "–" if load is None else components.gauge(load, f"{load:.0%}"),
        *([spec.cpus, components.size(spec.memory_mib)] if spec else ["–"] * 2),
        uptime_of(scene, vm) or "–",
        _protected(protection),
        *([spec.declared_image, ", ".join(spec.tags)] if spec else ["–"] * 2),
        el("span", remark, title=remark, class_="remark") if remark else None,
    ]


def addresses_of(vm: Vm) -> list[str]:
    """Return the assigned address and those that the guest agent reports, with IPv4 first."""
    running = running_spec(vm)
    addresses = dict.fromkeys(filter(None, (ip_address(running) if running else "", *vm.guest.addresses)))
    return sorted(addresses, key=lambda address: ":" in address)


def _load(scene: PageContext, vm: Vm) -> float | None:
    """Return the CPU use of the VM's process as a share of its vCPUs, or None if it has not been measured."""
    if vm.spec is None or vm.owner is None:
        return None
    cores = scene.usage.busy_cores.get((vm.owner.host, vm.spec.uuid))
    return None if cores is None else cores / (vm.owner.cpus or vm.spec.cpus)


def _boot(scene: PageContext, vm: Vm) -> tuple[int, bool]:
    """Return when the guest has booted, or 0, and whether that is exact. Only its latest moves are stored."""
    starts = [move for move in scene.snapshot.moves.get(vm.name, ()) if move.running_ns]
    if not starts or state_of(vm, scene.snapshot.inventory) not in _WITH_GUEST:
        return 0, False
    if vm.guest.rebooted_ns:
        return vm.guest.rebooted_ns, True
    boots = [move for move in starts if not move.stopped_ns]
    return (boots[-1].running_ns, True) if boots else (starts[0].running_ns, False)


def uptime_of(scene: PageContext, vm: Vm) -> str:
    at_ns, is_exact = _boot(scene, vm)
    if not at_ns:
        return ""
    elapsed_ns = max(0, scene.snapshot.now_ns - at_ns)
    if not is_exact:
        return f"> {format_elapsed(elapsed_ns)}"
    return "< 1 min" if elapsed_ns < _MINUTE_NS else format_elapsed(elapsed_ns)


def _protected(protection: Protection | None) -> Child:
    if protection is None:
        return "–"
    return (
        components.check("protected", holds=True) if protection.protected else el("b", "! not protected", class_="warn")
    )
