"""The panels of a VM's page that list its hardware settings, disks, NICs and snapshots, with their actions."""

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.base.units import format_size
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.choices import snapshots_of
from plasmacloud.console.web.forms.vm_setting_fields import setting_text
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.configuration import configuration_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.running_settings import running_spec
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.model.spec import WantedVm, default_text
from plasmacloud.vmc.model.trash import KEEP_NS, expires
from plasmacloud.vmc.service.pending_settings import pending_settings
from plasmacloud.vmc.service.vm_devices import list_disks, list_nics

_MACHINE_SETTINGS = ("cpus", "cpu_model", "memory_mib", "firmware", "tpm", "guest_type", "boot", "screen", "pool")


def machine_panel(vm: Vm) -> Markup:
    if vm.spec is None:
        return Markup()
    wanted, values = WantedVm.of(running_spec(vm) or vm.spec), dict[str, Child]()
    for setting in (SETTINGS[name] for name in _MACHINE_SETTINGS):
        value = getattr(wanted, setting.name)
        text = ("yes" if value else "no") if setting.kind is bool else setting_text(setting, value)
        values[setting.about.label] = text or default_text(setting)
    for each in pending_settings(vm):
        values[SETTINGS[each.setting].about.label] = [each.running, _note(f"{each.wanted} at the next start")]
    return components.properties("Machine", values)


def _note(text: str) -> Markup:
    return el("b", f" ({text})", class_="warn")


def disks_panel(scene: PageContext, found: Vm, spec: VmSpec) -> Markup:
    vm = found.name
    rows: list[list[Child]] = []
    for disk in list_disks(found, scene.snapshot.disks.copies.get(spec.disk)):
        verbs = ["grow"] if disk.name == ROOT_DISK else ["grow", "detach"] if disk.bus else ["attach", "delete"]
        if disk.state == "detaching":  # The guest still has it.
            verbs.remove("delete")
        rows.append(
            [
                disk.name,
                format_size(disk.size_bytes) if disk.size_bytes else "size of the image",
                disk.bus if disk.state == "attached" else disk.state,
                actions(*(button(scene, f"vm disk {verb}", vm=vm, name=disk.name) for verb in verbs)),
            ]
        )
    if cdrom := configuration_of(spec).cdrom:
        rows.append(["CD drive", cdrom, "sata", actions(button(scene, "vm cdrom eject", vm=vm))])
    if drivers := configuration_of(spec).driver_cdrom:
        rows.append(["Driver CD drive", drivers, "sata", ""])
    table = components.listing("Disks", ["disk", "size", "bus", components.ACTIONS], rows, "")
    return join([table, actions(button(scene, "vm disk create", vm=vm), button(scene, "vm cdrom insert", vm=vm))])


def nics_panel(scene: PageContext, vm: Vm) -> Markup:
    rows: list[list[Child]] = [
        [
            nic.name,
            [
                nic.network + (f", VLAN {nic.vlan}" if nic.vlan else "") + ("" if nic.connected else ", disconnected"),
                None if nic.state == "attached" else _note(nic.state),
            ],
            nic.address or nic.mac,
            actions(
                button(scene, f"vm nic {'disconnect' if nic.connected else 'connect'}", vm=vm.name, name=nic.name),
                button(scene, "vm nic remove", vm=vm.name, name=nic.name) if nic.name != "nic0" else None,
            )
            if nic.state != "detaching"
            else "",
        ]
        for nic in list_nics(vm)
    ]
    head = ["NIC", "network", "address", components.ACTIONS]
    table = components.listing("NICs", head, rows, "This VM is not on any network.")
    return join([table, actions(button(scene, "vm nic add", vm=vm.name))])


def snapshots_panel(scene: PageContext, vm: str) -> Markup:
    rows: list[list[Child]] = [
        [
            each.name,
            components.moment(each.created_ns) if each.sizes else "being taken",
            [each.description, " (expires ", components.moment(each.kept_since_ns + KEEP_NS), ")"]
            if expires(each.name)
            else each.description,
            actions(*(button(scene, f"vm snapshot {verb}", vm=vm, name=each.name) for verb in ("rollback", "delete"))),
        ]
        for each in reversed(snapshots_of(scene, vm))
    ]
    table = components.table(["snapshot", "taken", "description", components.ACTIONS], rows, label="Snapshots")
    content = table if rows else el("p", "This VM has no snapshots.", class_="soft")
    return el("div", actions(button(scene, "vm snapshot create", vm=vm)), content, class_="tab-list")
