"""`plasma vm disk`, `plasma vm nic` and `plasma vm cdrom`: change the devices of a VM, also while it runs."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import yes_option
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import Columns, emit, print_listing, print_result, safe, table
from plasmacloud.cli.common.settings import Size, duration_option
from plasmacloud.cli.vm import losses
from plasmacloud.cli.vm.device_options import BUS, BUS_HELP, NIC, NIC_MODEL, VLAN, GivenNic
from plasmacloud.cli.vm.options import vm_argument, wait_options
from plasmacloud.cli.vm.progress import Order, change_devices
from plasmacloud.cli.vm.undo import asking_if_permanent, confirm_undoable, purge_option
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.service.vm_devices import DiskAnswer


@click.group(
    cls=LazyGroup,
    lazy={"replace": Lazy("plasmacloud.cli.vm.disk_replacement:replace", "Overwrite a disk with a repaired copy.")},
    epilog=examples(
        "plasma vm disk create db1 100GiB --name data",
        "plasma vm disk grow db1 root +10GiB",
        "plasma vm disk detach db1 data && plasma vm disk delete db1 data",
    ),
)
def disk() -> None:
    """Add, grow and remove a VM's disks.

    All disks of a VM are replicated together and fail over as one crash-consistent group. A Linux guest finds a virtio
    disk at /dev/disk/by-id/virtio-NAME.
    """


@disk.command("list", epilog=examples("plasma vm disk list db1"))
@vm_argument
@project_command("vm")
def list_disks(settings: CloudSettings, vm: str) -> None:
    """List a VM's disks."""
    disks = settings.run(lambda cloud: cloud.disks(vm))
    columns: Columns[DiskAnswer] = {
        "NAME": lambda it: safe(it.name),
        "SIZE": lambda it: format_size(it.size_bytes) if it.size_bytes else None,
        "BUS": lambda it: it.bus,
        "STATE": lambda it: it.state,
        "IMAGE": lambda it: safe(it.image or ""),
    }
    if any(it.drive_class for it in disks):
        columns["CLASS"] = lambda it: safe(it.drive_class or "any")
    print_listing(disks, settings.output, columns)


@disk.command(
    "create", epilog=examples("plasma vm disk create db1 100GiB --name data", "plasma vm disk create db1 --image old")
)
@vm_argument
@click.argument("size", type=Size(), required=False)
@option("--name", default="", help="Its name and serial number. Default: disk1, disk2 and so on.")
@option("--image", default="", help="Fill it from this image. SIZE then defaults to the image's.")
@option("--bus", type=BUS, default="virtio", help=BUS_HELP)
@option("--class", "drive_class", metavar="CLASS", help="Keep it on drives of this class, such as ssd.")
@wait_options
@project_command("vm")
def add_disk(settings: CloudSettings, vm: str, size: int | None, wait: bool, within: float, **fields: Any) -> None:
    """Add a blank disk of SIZE to a VM."""
    from plasmacloud.vmc.service.requests.vm_requests import NewDisk

    if size is None and not fields["image"]:
        raise click.UsageError("give the disk's SIZE, such as 20GiB, or an --image")
    names: list[str] = []

    async def order(cloud: "Cloud") -> "VmSpec":
        spec, added = await cloud.add_disk(vm, NewDisk(size_bytes=size or 0, **fields), errors.say)
        names.append(added)
        return spec

    _run(settings, vm, order, lambda _: f"added the disk {names[-1]}", wait=wait, within=within)


@disk.command("grow", epilog=examples("plasma vm disk grow db1 root 40GiB", "plasma vm disk grow db1 data +10GiB"))
@vm_argument
@click.argument("name")
@click.argument("size")
@wait_options
@project_command("vm")
def grow_disk(settings: CloudSettings, vm: str, name: str, size: str, **waiting: Any) -> None:
    """Grow the disk NAME to SIZE, or by +SIZE. The first disk is called root.

    A running guest sees the new size at once. Its partitions and file systems are for you to grow.
    """
    size_bytes = Size().convert(size.removeprefix("+"), None, click.get_current_context())
    if not size_bytes:
        raise click.UsageError("SIZE must be more than 0")

    def result(spec: "VmSpec") -> str:
        now_bytes = next((volume.size_bytes for volume in spec.volumes if volume.name == name), spec.disk_bytes)
        return f"the disk {name} has {format_size(now_bytes)}"

    order = _patch_disk(vm, name, **{"grow_bytes" if size.startswith("+") else "size_bytes": size_bytes})
    _run(settings, vm, order, result, **waiting)


@disk.command("move", epilog=examples("plasma vm disk move db1 data --class ssd --within 2h"))
@vm_argument
@click.argument("name")
@option("--class", "drive_class", required=True, metavar="CLASS", help="A drive class, such as ssd; or any.")
@duration_option("--within", "wait_s", help="Follow the move for up to this long.")
@project_command("vm")
def move_disk(settings: CloudSettings, vm: str, name: str, drive_class: str, wait_s: float | None) -> None:
    """Move all replicas of the disk NAME to drives of another class, while the VM keeps running.

    The move continues in the background. `plasma pool drive list` shows the classes and the progress.
    """
    from plasmacloud.cli.storage.drive_progress import wait_for_classes

    spec = settings.run(_patch_disk(vm, name, drive_class=drive_class))
    if wait_s is not None:
        settings.run(lambda cloud: wait_for_classes(cloud, spec.disk, wait_s))
    text = f"{vm}: the disk {name} {'now asks for' if wait_s is None else 'is on'} the class {drive_class}"
    print_result({"vm": vm, "disk": name, "drive_class": drive_class}, settings.output, text)


@disk.command("attach", epilog=examples("plasma vm disk attach db1 data"))
@vm_argument
@click.argument("name")
@option("--bus", type=BUS, help=f"Default: virtio. {BUS_HELP}")
@wait_options
@project_command("vm")
def attach_disk(settings: CloudSettings, vm: str, name: str, bus: Any, **waiting: Any) -> None:
    """Give a detached disk back to the guest."""

    _run(settings, vm, _patch_disk(vm, name, attached=True, bus=bus), lambda _: f"attached {name}", **waiting)


@disk.command("detach", epilog=examples("plasma vm disk detach db1 data"))
@vm_argument
@click.argument("name")
@wait_options
@project_command("vm")
def detach_disk(settings: CloudSettings, vm: str, name: str, **waiting: Any) -> None:
    """Take a disk from the guest, and keep its data. Unmount it in the guest first."""

    _run(settings, vm, _patch_disk(vm, name, attached=False), lambda _: f"detached {name}", **waiting)


@disk.command("delete", epilog=examples("plasma vm disk delete db1 data"))
@vm_argument
@click.argument("name")
@purge_option
@yes_option
@project_command("vm")
def delete_disk(settings: CloudSettings, vm: str, name: str, purge: bool, yes: bool) -> None:
    """Move a detached disk to the trash, from which `plasma trash restore VM/NAME` brings it back for a day.

    This takes a snapshot of the VM, which on pools without reflinks takes as long as a copy.
    """
    from plasmacloud.cli.common.cloud.transport import COPY_S

    def request(permanent: bool) -> None:
        settings.call("DELETE", at("vms", vm, "disks", name), object, query={"purge": permanent}, within_s=COPY_S)

    confirm_undoable(settings, lambda cloud: losses.of_disk(cloud, vm, name), permanent=purge, yes=yes)
    asking_if_permanent(request, permanent=purge)
    _print(settings, vm, f"deleted the disk {name}", [])


@click.group(
    cls=LazyGroup, epilog=examples("plasma vm nic add web1 bridge:br0 --vlan 20", "plasma vm nic remove web1 nic1")
)
def nic() -> None:
    """Add and remove a VM's NICs.

    The first NIC, nic0, is set with `plasma vm set --network`. These commands manage up to seven more.
    """


@nic.command("list", epilog=examples("plasma vm nic list web1"))
@vm_argument
@project_command("vm")
def list_nics(settings: CloudSettings, vm: str) -> None:
    """List a VM's NICs."""
    from plasmacloud.vmc.service import vm_devices
    from plasmacloud.vmc.service.vms import no_such_vm

    found = {name: it for name, it in settings.run(lambda cloud: cloud.inventory()).vms.items() if it.spec is not None}
    if vm not in found:
        raise no_such_vm(vm, found)
    nics = vm_devices.list_nics(found[vm])
    if settings.output != "table":
        emit(nics, settings.output)
        return
    table(
        ["NAME", "NETWORK", "MAC", "VLAN", "MODEL", "ADDRESS", "STATE"],
        [
            [
                it.name,
                safe(it.network),
                safe(it.mac),
                it.vlan or "-",
                it.model,
                it.address or "-",
                it.state if it.connected else "disconnected",
            ]
            for it in nics
        ],
    )


@nic.command("add", epilog=examples("plasma vm nic add web1 backend", "plasma vm nic add web1 bridge:br0 --vlan 20"))
@vm_argument
@click.argument("network", type=NIC)
@option("--mac", help="A fixed MAC address. Default: one that is derived from the VM's UUID.")
@option("--vlan", type=VLAN, help="Put the NIC into this VLAN of a VLAN-aware bridge.")
@option("--model", type=NIC_MODEL, help="Default: virtio. e1000 is for guests without virtio drivers.")
@wait_options
@project_command("vm")
def add_nic(
    settings: CloudSettings, vm: str, network: GivenNic, mac: str | None, vlan: int | None, model: Any, **waiting: Any
) -> None:
    """Add a NIC on NETWORK: a VM network, bridge:NAME or user."""
    wanted = GivenNic(network.network, mac or network.mac, vlan or network.vlan, model or network.model).wanted()
    names: list[str] = []

    async def order(cloud: "Cloud") -> "VmSpec":
        spec, name = await cloud.add_nic(vm, wanted)
        names.append(name)
        return spec

    def result(spec: "VmSpec") -> str:
        (added,) = (each for each in spec.devices.nics if each.name == names[-1])
        return f"added {added.name} with the MAC address {added.mac_address(spec.uuid)}"

    _run(settings, vm, order, result, **waiting)


@nic.command("remove", epilog=examples("plasma vm nic remove web1 nic1"))
@vm_argument
@click.argument("name")
@wait_options
@project_command("vm")
def remove_nic(settings: CloudSettings, vm: str, name: str, **waiting: Any) -> None:
    """Remove a NIC, such as nic1."""

    _run(settings, vm, lambda cloud: cloud.remove_nic(vm, name), lambda _: f"removed {name}", **waiting)


@nic.command(epilog=examples("plasma vm nic disconnect web1 nic0"))
@vm_argument
@click.argument("name")
@wait_options
@project_command("vm")
def disconnect(settings: CloudSettings, vm: str, name: str, **waiting: Any) -> None:
    """Take a NIC's link down. The guest keeps the device, and a TCP health check is suspended."""
    _run(
        settings,
        vm,
        lambda cloud: cloud.set_link(vm, name, connected=False),
        lambda _: f"disconnected {name}",
        **waiting,
    )


@nic.command(epilog=examples("plasma vm nic connect web1 nic0"))
@vm_argument
@click.argument("name")
@wait_options
@project_command("vm")
def connect(settings: CloudSettings, vm: str, name: str, **waiting: Any) -> None:
    """Bring a NIC's link up again."""
    _run(settings, vm, lambda cloud: cloud.set_link(vm, name, connected=True), lambda _: f"connected {name}", **waiting)


@click.group(epilog=examples("plasma vm cdrom insert win1 virtio-win", "plasma vm cdrom eject win1"))
def cdrom() -> None:
    """Change the CD in a VM's drive.

    Import an ISO file with `plasma image import` first. The CD is replicated with the VM's disks until it is ejected.
    """


@cdrom.command(epilog=examples("plasma vm cdrom insert win1 virtio-win"))
@vm_argument
@click.argument("image")
@wait_options
@project_command("vm")
def insert(settings: CloudSettings, vm: str, image: str, **waiting: Any) -> None:
    """Put IMAGE into the CD drive, in place of any other."""
    _run(settings, vm, _change_cd(vm, image), lambda _: f"inserted {image}", **waiting)


@cdrom.command(epilog=examples("plasma vm cdrom eject win1"))
@vm_argument
@wait_options
@project_command("vm")
def eject(settings: CloudSettings, vm: str, **waiting: Any) -> None:
    """Empty the CD drive, even if the guest has locked it."""
    _run(settings, vm, _change_cd(vm, ""), lambda _: "the CD drive is empty", **waiting)


def _change_cd(vm: str, image: str) -> Order:
    from plasmacloud.vmc.service.vms.changes import VmPatch

    return lambda cloud: cloud.patch(vm, VmPatch(cdrom=image), errors.say)


def _patch_disk(vm: str, name: str, **changes: Any) -> Order:
    from plasmacloud.vmc.service.requests.vm_requests import DiskPatch

    return lambda cloud: cloud.patch_disk(vm, name, DiskPatch(**changes), errors.say)


def _run(
    settings: CloudSettings, vm: str, order: Order, result: "Callable[[VmSpec], str]", *, wait: bool, within: float
) -> None:
    spec, later = settings.run(lambda cloud: change_devices(cloud, vm, order, within if wait else None))
    _print(settings, vm, result(spec) if wait else "requested", later)


def _print(settings: CloudSettings, vm: str, result: str, later: list[str]) -> None:
    text = f"{vm}: {safe(result)}" + (f" (changes to {', '.join(later)} wait for a restart)" if later else "")
    print_result({"name": vm, "result": result, "needs_restart": later}, settings.output, text)
