"""The panels of a VM's summary: its key facts, its protection against a host failure, and its notes."""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.base.units import counted, format_elapsed
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import button
from plasmacloud.console.web.layout import Parts
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.vm_list_page import addresses_of, uptime_of
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.running_settings import running_spec
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.service.pending_settings import pending_settings
from plasmacloud.vmc.service.vm_state import health_of


def summary_columns(scene: PageContext, vm: Vm) -> tuple[Parts, ...]:
    spec = vm.spec
    return (
        {"facts": _facts(scene, vm, spec) if spec else Markup()},
        {"needs": _failover(scene, vm, spec) if spec else Markup()},
        {"notes": _notes(spec) if spec else Markup()},
    )


def _facts(scene: PageContext, vm: Vm, spec: VmSpec) -> Markup:
    label, wanted = ("Turn off", "") if spec.deletion_protection else ("Turn on", "true")
    switch = button(scene, "vm set", label, name=vm.name, deletion_protection=wanted)
    addresses, running = addresses_of(vm), running_spec(vm) or spec
    pending = [f"{SETTINGS[it.setting].about.label}: {it.running} → {it.wanted}" for it in pending_settings(vm)]
    more = el("small", f" +{len(addresses) - 2}", title=", ".join(addresses)) if len(addresses) > 2 else None
    return components.properties(
        "Details",
        {
            "size": f"{counted(running.cpus, 'vCPU')}, {components.size(running.memory_mib)}",
            "image": spec.declared_image,
            "network": requested_network(running),
            "addresses": join([", ".join(addresses[:2]), more]),
            "uptime": uptime_of(scene, vm),
            "guest": health_of(vm, scene.snapshot.inventory),
            "tags": ", ".join(spec.tags),
            "at the next start": [el("div", each) for each in pending] or None,
            "deletion protection": ["on " if spec.deletion_protection else "off ", switch],
        },
    )


def _failover(scene: PageContext, vm: Vm, spec: VmSpec) -> Markup:
    """Render each requirement for protection, and whether it is met. Of a stopped VM, only the disk matters."""
    now, protection = scene.snapshot, scene.overview.protections.get(vm.name)
    is_online = spec.pool in now.inventory.pools
    rows: dict[str, Child] = {}
    if protection is not None:
        spare = now.store is None or now.store.is_redundant
        outlook = "it restarts on another host" if protection.protected else protection.why
        rows["if its host fails"] = components.check(outlook, holds=protection.protected)
        rows["quorum"] = components.check(f"the store {'can' if spare else 'cannot'} lose a member", holds=spare)
    rows["pool"] = components.check(f"{spec.pool} is {'online' if is_online else 'not online'}", holds=is_online)
    if (copies := now.disks.copies.get(spec.disk)) is not None:
        rows["disk replicas"] = components.check(now.disks.say(copies), holds=now.disks.is_safe(copies))
        if restore := now.disks.restore(copies):
            rows["live restore"] = components.check(now.disks.describe_restore(copies), holds=not restore.problem)
    if starts := [move for move in now.moves.get(vm.name, ()) if move.running_ns and move.detected_ns]:
        rows["last start"] = (
            f"took {format_elapsed(starts[-1].running_ns - starts[-1].detected_ns)} ({starts[-1].cause})"
        )
    rows |= {"priority": spec.priority, "generation": vm.owner and vm.owner.generation}
    return components.properties("Failover", rows)


def _notes(spec: VmSpec) -> Markup:
    return components.panel("Notes", spec.notes and el("p", spec.notes, class_="notes", tabindex="0"))
