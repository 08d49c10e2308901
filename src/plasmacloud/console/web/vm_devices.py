"""The panels of a VM's page that list its disks, NICs and snapshots, with their actions."""

from plasmacloud.base.markup import Child, Markup, join
from plasmacloud.base.units import format_size
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.choices import snapshots_of
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.configuration import configuration_of, disks_of
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.vm_devices import list_nics


def disks_panel(scene: PageContext, spec: VmSpec) -> Markup:
    vm, copies = spec.name, scene.snapshot.disks.copies.get(spec.disk)
    sizes = {} if copies is None else {ROOT: copies.size_bytes, **copies.volumes}

    def size(volume: str, wanted_bytes: int) -> str:
        size_bytes = max(sizes.get(volume, 0), wanted_bytes)
        return format_size(size_bytes) if size_bytes else "size of the image"

    def act(name: str, *verbs: str) -> Markup:
        return actions(*(button(scene, f"vm disk {verb}", vm=vm, name=name) for verb in verbs))

    rows: list[list[Child]] = [[ROOT_DISK, size(ROOT, spec.disk_bytes), spec.devices.disk_bus, act(ROOT_DISK, "grow")]]
    for name, disk in disks_of(spec).items():
        verbs = ("grow", "detach") if disk.attached else ("attach", "delete")
        rows.append([name, size(name, disk.size_bytes), disk.bus if disk.attached else "detached", act(name, *verbs)])
    if cdrom := configuration_of(spec).cdrom:
        rows.append(["CD drive", cdrom, "sata", actions(button(scene, "vm cdrom eject", vm=vm))])
    table = components.listing("Disks", ["disk", "size", "bus", components.ACTIONS], rows, "")
    return join([table, actions(button(scene, "vm disk add", vm=vm), button(scene, "vm cdrom insert", vm=vm))])


def nics_panel(scene: PageContext, vm: Vm) -> Markup:
    rows: list[list[Child]] = [
        [
            nic.name,
            nic.network + (f", VLAN {nic.vlan}" if nic.vlan else ""),
            nic.address or nic.mac,
            actions(button(scene, "vm nic remove", vm=vm.name, name=nic.name) if nic.name != "nic0" else None),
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
            components.moment(each.created_ns, scene.snapshot.now_ns) if each.sizes else "being taken",
            each.description,
            actions(*(button(scene, f"vm snapshot {verb}", vm=vm, name=each.name) for verb in ("rollback", "delete"))),
        ]
        for each in reversed(snapshots_of(scene, vm))
    ]
    table = components.listing(
        "Snapshots", ["snapshot", "taken", "description", components.ACTIONS], rows, "No snapshots."
    )
    return join([table, actions(button(scene, "vm snapshot create", vm=vm))])
