"""`plasma vm import`: create a VM from an OVA, an OVF folder, a VMX file or a Proxmox configuration."""

import contextlib
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.units import counted, format_duration, format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.common.settings import Size, duration_option
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.device_options import BUS, NIC
from plasmacloud.cli.vm.progress import follow_start
from plasmacloud.vmc.model.adopted_images import ADOPTED

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.service.importing.description import GuestFamily
    from plasmacloud.vmc.service.importing.disk_data import DiskData
    from plasmacloud.vmc.service.importing.plan import NicTarget, Plan


class _SourcePath(click.Path):
    """A path, or the name of an RBD image."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return Path(value) if str(value).startswith(ADOPTED) else super().convert(value, param, ctx)


def _network_mapping(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> "dict[str, NicTarget]":
    from plasmacloud.vmc.service.importing.plan import NicTarget

    mapping = {}
    for value in values:
        head = re.split(r",\w+=", value)[0]  # The name of a port group may contain commas and equals signs.
        source, _, network = head.rpartition("=")
        if source in mapping:
            raise click.BadParameter(f"{source or 'the default'} is mapped twice; write SOURCE=NETWORK")
        given = NIC.convert(network + value[len(head) :], param, ctx)
        mapping[source] = NicTarget(given.network, given.mac, given.vlan, given.model)
    return mapping


def _disk_mapping(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> dict[str, Path | None]:
    mapping: dict[str, Path | None] = {}
    for key, _, path in (value.partition("=") for value in values):
        if not path or key in mapping:
            raise click.BadParameter("write DISK=PATH or DISK=none, once for each disk")
        mapping[key] = None if path == "none" else Path(path).expanduser()
    return mapping


def _device_mapping(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    mapping = {key.lower(): name for key, _, name in (value.partition("=") for value in values) if name}
    if len(mapping) < len(values):
        raise click.BadParameter("write DEVICE=NAME, once for each device")
    return mapping


@click.command(
    "import",
    epilog=examples(
        "plasma vm import erp.ova --network 'VM Network=bridge:br0,vlan=20' --dry-run",
        "plasma vm import /mnt/datastore1/db1/db1.vmx --network bridge:br0 --start",
        "plasma vm import /etc/pve/qemu-server/100.conf --as web1 --network vmbr0=bridge:br0",
        "plasma vm import 100.conf --disk scsi0=root.qcow2 --disk scsi1=none",
        "plasma vm import 100.conf --pool ceph --disk scsi0=rbd:vm-100-disk-0",
    ),
)
@click.argument("path", metavar="SOURCE", type=_SourcePath(exists=True, path_type=Path))
@option("--as", "name", metavar="NAME", help="Name of the VM. Default: derived from its name in the source.")
@option("--vm", "selected", default="", metavar="NAME", help="The VM to take from an OVA or OVF that has several.")
@option(
    "--network",
    "networks",
    multiple=True,
    metavar="[FROM=]TO",
    callback=_network_mapping,
    help="Connect the source's network or NIC FROM, or all others, to the network TO; none leaves the NICs out. Append "
    ",vlan=TAG or ,mac=MAC or ,model=MODEL as needed. Repeatable. Default for Proxmox: the bridge of the same name.",
)
@option(
    "--disk",
    "disks",
    multiple=True,
    metavar="DISK=PATH",
    callback=_disk_mapping,
    help="Read a disk, such as scsi0, from this file or block device; none leaves it out, and rbd:NAME adopts "
    "an RBD image. Repeatable.",
)
@option(
    "--allow-mismatch",
    "tolerated",
    multiple=True,
    metavar="DISK",
    help="Import a disk although it is truncated, or its size or format contradicts the source. Repeatable.",
)
@option(
    "--host-device",
    "host_devices",
    multiple=True,
    metavar="DEVICE=NAME",
    callback=_device_mapping,
    help="Replace a passed-through device, such as hostpci0, usb0 or pcipassthru0, with a host device. Repeatable.",
)
@option("--disk-bus", type=BUS, help="Bus of all disks. Default: the source's if it exists here, or else sata.")
@option("--nic-names", metavar="NAMES", help="The names of the NICs in a Linux guest, such as ens192,ens224.")
@option("--new-identity", is_flag=True, help="Use a new UUID and new MAC addresses, as for a template.")
@option(
    "--os",
    "family",
    type=click.Choice(["linux", "windows", "other"]),
    help="The guest's operating system, which decides the guest type and the NIC model. Default: as in the source.",
)
@option("--cpus", type=click.IntRange(1), help="Number of vCPUs. Default: as in the source.")
@option("--memory", type=Size(), metavar="SIZE", help="Memory. Default: as in the source.")
@option("--notes", metavar="TEXT", help="Notes. An empty value leaves them out. Default: as in the source.")
@option("--pool", default="default", help="Storage pool for the disks.")
@option("--replicas", type=click.IntRange(0), help="Replicas of its disks. Default: the pool's setting.")
@option("--dry-run", is_flag=True, help="Show the plan and check that a host can start it, but create nothing.")
@option("--start", is_flag=True, help="Start the VM after the import.")
@duration_option("--within", default="30m", help="How long to wait for --start.")
@project_command()
def import_vm(
    settings: CloudSettings,
    path: Path,
    name: str | None,
    selected: str,
    tolerated: tuple[str, ...],
    notes: str | None,
    disks: dict[str, Path | None],
    nic_names: str | None,
    family: "GuestFamily | None",
    cpus: int | None,
    memory: int | None,
    pool: str,
    replicas: int | None,
    dry_run: bool,
    start: bool,
    within: float,
    **chosen: Any,
) -> None:
    """Create a VM from an OVA, an OVF folder, a VMX file or a Proxmox configuration. Shut the original down first.

    The VM gets the disks, NICs, MAC addresses, UUID, firmware and guest type of the original. The command lists what
    it cannot carry over. SOURCE is only read. If the copy fails or you press Ctrl-C, no VM and no data remain.

    A pool in Ceph can adopt RBD images without a copy: write rbd:[NAMESPACE/]NAME for each disk, or as SOURCE. An
    adopted image is renamed, belongs to the new VM, and is deleted with it.
    """
    from msgspec.structs import replace

    from plasmacloud.vmc.service.importing.plan import Choices, default_name, plan_import
    from plasmacloud.vmc.service.importing.preparation import open_disks
    from plasmacloud.vmc.service.importing.sources import open_source

    began_s = time.monotonic()
    names = None if nic_names is None else [] if nic_names == "none" else nic_names.replace(",", " ").split()
    choices = Choices(nic_names=names, **chosen)
    with contextlib.ExitStack() as stack:
        with _reading(path):
            source = stack.enter_context(open_source(path, lambda text: errors.say(safe(text)), selected))
            sizes, contents = open_disks(source, disks, tolerated)
        for warning in source.warnings:
            errors.say(f"warning: {safe(warning)}", color="yellow")
        if not (name := name or default_name(source.vm, source.path.stem)):
            raise ConfigError("the source has no usable name", hint="choose one with --as NAME")
        source.vm.family = family or source.vm.family
        source.vm.notes = source.vm.notes if notes is None else notes
        source.vm.cpus = cpus or source.vm.cpus
        source.vm.memory_mib = -(-memory >> 20) if memory else source.vm.memory_mib
        plan = plan_import(source.vm, settings.qualify(name), sizes, choices)
        plan = plan._replace(vm=replace(plan.vm, pool=pool, replicas=replicas))
        if settings.output == "table":
            _print_plan(plan, source.files_read)
        for key in sorted(source.vm.host_devices.keys() - choices.host_devices.keys()):
            errors.say(f"to keep the passed-through device {key}, pass --host-device {key}=NAME")
        settings.run(lambda cloud: _check(cloud, plan, must_start=dry_run))
        if not dry_run:
            with _reading(path):
                source.verify(TransferProgress().tell)
            settings.run(lambda cloud: _copy(cloud, plan, contents, source.vm.uefi_variables))
    host, vm = None, plan.vm.name
    if start and not dry_run:
        host = settings.run(lambda cloud: follow_start(cloud, vm, lambda _: cloud.power(vm, "start"), within))
    state, took_s = "planned" if dry_run else "running" if start else "stopped", time.monotonic() - began_s
    if settings.output != "table":
        outcome = {"files": source.files_read, "state": state, "host": host, "seconds": round(took_s, 3)}
        emit(_document(plan) | outcome, settings.output)
    elif dry_run:
        click.echo(f"{plan.vm.name} can be imported; nothing was changed")
    else:
        click.echo(f"{plan.vm.name} is {state}{f' on {host}' if host else ''} after {format_duration(took_s)}")


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    from plasmacloud.vmc.service.importing.description import SourceError

    try:
        yield
    except OSError as error:
        raise SourceError(f"cannot read {error.filename or path}: {error.strerror or error}") from error


async def _check(cloud: "Cloud", plan: "Plan", *, must_start: bool) -> None:
    """Let the cluster refuse the settings before any data is read."""
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.vmc.service.importing.preparation import import_stream

    keep_large_buffers()
    async with contextlib.aclosing(import_stream(plan, {}, lambda *_: None)) as stream:
        result = await cloud.import_vm(plan.vm.name, stream, dry_run=True)
    for warning in result.warnings:
        errors.say(safe(warning))
    if result.cannot_start:
        problem = safe(f"no host can start {plan.vm.name} now: {result.cannot_start}")
        if must_start:
            raise PlasmaError(problem, hint="correct that before you start it; the import itself is possible")
        errors.say(f"warning: {problem}", color="yellow")


async def _copy(cloud: "Cloud", plan: "Plan", contents: "Mapping[str, DiskData]", variables: bytes) -> None:
    from plasmacloud.vmc.service.importing.preparation import import_stream

    name = plan.vm.name
    if not plan.adopted:
        errors.say(f"copying {format_size(sum(it.data_bytes for it in contents.values()))} to the pool {plan.vm.pool}")
    async with contextlib.aclosing(import_stream(plan, contents, TransferProgress().tell, variables)) as stream:
        await cloud.import_vm(name, stream, dry_run=False)
    if plan.adopted:
        errors.say(f"{name} has adopted and renamed {', '.join(plan.adopted.values())}")
    else:
        errors.say(f"{name} is imported; keep the source until `plasma vm show {name}` lists all its replicas")


def _print_plan(plan: "Plan", files: Mapping[str, list[str]]) -> None:
    vm = plan.vm
    details = [counted(vm.cpus or 0, "vCPU"), format_size((vm.memory_mib or 0) << 20), str(vm.firmware)]
    details += ["TPM"] * bool(vm.tpm) + [f"{vm.guest_type} guest"] + [f"UUID {vm.smbios_uuid}"] * bool(vm.smbios_uuid)
    details += [f"host device {name}" for name in vm.host_devices or ()]
    click.echo(f"{vm.name}: {', '.join(details)}")
    rows = [
        [it.name, f"{it.source.key} ({ADOPTED}{it.source.rbd_image})", f"adopted in place, {it.bus}"]
        if it.source.rbd_image
        else [it.name, f"{it.source.key} ({it.source.reference or 'blank'})", f"{format_size(it.size_bytes)}, {it.bus}"]
        for it in plan.disks
    ]
    for slot, (source, nic, linux_name) in enumerate(plan.nics):
        details = [nic.network, f"VLAN {nic.vlan}" if nic.vlan else "", nic.model, nic.mac, linux_name]
        rows.append([f"nic{slot}", f"{source.key} ({source.network})", ", ".join(filter(None, details))])
    table(["DEVICE", "SOURCE", "SETTINGS"], [list(map(safe, row)) for row in rows])
    if files:
        click.echo("\n  ".join(["Files read:", *(safe(f"{key}: {file}") for key in files for file in files[key])]))
    if plan.losses:
        click.echo("\n  ".join(["Not carried over:", *map(safe, plan.losses)]))


def _document(plan: "Plan") -> dict[str, Any]:
    import msgspec

    chosen = msgspec.to_builtins(plan.vm).items()
    return {
        "name": plan.vm.name,
        "settings": {
            key: value for key, value in chosen if value is not None and key not in ("name", "image", "running")
        },
        "sources": {disk.name: disk.source.key for disk in plan.disks}
        | {f"nic{slot}": nic.source.key for slot, nic in enumerate(plan.nics)},
        "not_carried_over": plan.losses,
    }
