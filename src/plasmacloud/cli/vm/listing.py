"""`plasma vm list`: VMs with their state and host, and with --watch their events."""

from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, emit_event, safe, table

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.inventory import Vm
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.service.events import InventoryEvent
    from plasmacloud.vmc.service.protection import Protections

MIB = 1 << 20
_OPTIONAL = ("HEALTH", "TAGS")
"""These columns appear only if some VM has a value."""


@click.command(
    epilog=examples(
        "plasma vm list",
        "plasma vm list --host h1 --tag prod",
        "plasma vm list --watch                                     # see a failover happen",
        "plasma vm list -o json | jq -r '.[] | select(.state != \"running\") | .name'",
    )
)
@click.option("--host", help="List only the VMs on this host.")
@click.option("--tag", "tags", multiple=True, metavar="TAG", help="List only the VMs that have this tag. Repeatable.")
@click.option("--addresses", is_flag=True, help="Add the IP addresses: assigned, static or from the guest agent.")
@click.option("--watch", is_flag=True, help="After the list, print host and VM events until Ctrl-C.")
@project_command()
def list_vms(settings: CloudSettings, host: str | None, tags: tuple[str, ...], addresses: bool, watch: bool) -> None:
    """List the VMs.

    \b
    STATE      stopped, waiting, fencing, starting, running, stopping, failed, new,
               deleting, paused, io-error, unresponsive, or unreachable (its host has no lease)
    HEALTH     starting, healthy or unhealthy, by the guest agent or the VM's health check
    GEN        generation: incremented on every start and every change of host
    PROTECTED  whether the VM would restart elsewhere if its host died; `show` says why not
    """
    if watch:
        settings.run(lambda cloud: _watch(cloud, settings, host, tags, addresses))
        return
    _show(settings.run(lambda cloud: cloud.protections()), settings, host, tags, addresses)


def _show(
    protections: "Protections", settings: CloudSettings, host: str | None, tags: tuple[str, ...], addresses: bool
) -> None:
    from plasmacloud.vmc.service.vms import no_such_host

    inventory, output = protections.inventory, settings.output
    vms = [vm for vm in inventory.vms.values() if host is None or (vm.owner is not None and vm.owner.host == host)]
    if host is not None and not vms and host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    vms = [vm for vm in vms if vm.has_tags(tags) and settings.selects(vm.name)]
    if output != "table":
        emit([vm_plain(vm, protections) for vm in vms], output)
        return
    header = ["NAME", "STATE", "HOST", "GEN", "PROTECTED", "CPUS", "MEMORY", "IMAGE", "HEALTH", "TAGS", "WHY"]
    rows = [_cells(vm, protections) for vm in vms]
    shown = [at for at, name in enumerate(header) if name not in _OPTIONAL or any(row[at] != "-" for row in rows)]
    if addresses:
        shown.insert(3, len(header))
        header, rows = [*header, "ADDRESSES"], [[*row, _addresses(vm)] for row, vm in zip(rows, vms, strict=True)]
    table([header[at] for at in shown], [[row[at] for at in shown] for row in rows])


def _addresses(vm: "Vm") -> str:
    from plasmacloud.vmc.service.vm_devices import list_nics

    assigned = [*(nic.address for nic in list_nics(vm)), *vm.spec.ip] if vm.spec else []
    return safe(",".join(dict.fromkeys(it.partition("/")[0] for it in (*assigned, *vm.guest.addresses) if it))) or "-"


def _cells(vm: "Vm", protections: "Protections") -> list[object]:
    from plasmacloud.vmc.model.running_settings import running_spec
    from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of

    inventory, protection = protections.inventory, protections.of(vm)
    spec, owner = running_spec(vm), vm.owner
    return [
        safe(vm.name),
        state_of(vm, inventory),
        safe(owner.host) if owner and owner.host else "-",
        owner.generation if owner else "-",
        "-" if protection is None else "yes" if protection.protected else "no",
        spec.cpus if spec else "-",
        format_size(spec.memory_mib * MIB) if spec else "-",
        safe(spec.declared_image) if spec else "-",
        health_of(vm, inventory) or "-",
        safe(",".join(spec.tags if spec else ())) or "-",
        safe(reason_of(vm, inventory)) or "-",
    ]


def vm_plain(vm: "Vm", protections: "Protections") -> dict[str, Any]:
    """Return a VM as plain data for JSON and YAML output."""
    from plasmacloud.vmc.model.network_names import ip_address, requested_network
    from plasmacloud.vmc.model.running_settings import running_spec
    from plasmacloud.vmc.service.vm_state import health_of, reason_of, state_of

    inventory, protection = protections.inventory, protections.of(vm)
    spec, owner = vm.spec, vm.owner
    return {
        "name": vm.name,
        "uuid": spec.uuid if spec else None,
        "state": state_of(vm, inventory),
        "phase": owner.phase.value if owner else None,
        "reason": reason_of(vm, inventory),
        "host": owner.host or None if owner else None,
        "generation": owner.generation if owner else 0,
        "protected": protection.protected if protection else None,
        "unprotected_why": protection.why or None if protection else None,
        "failures": owner.failures if owner else 0,
        "wanted": None if spec is None else _wanted(spec),
        "image": spec.declared_image if spec else None,
        "pool": spec.pool if spec else None,
        "cpus": spec.cpus if spec else None,
        "memory_mib": spec.memory_mib if spec else None,
        "disk_bytes": spec.disk_bytes if spec else None,
        "priority": spec.priority if spec else None,
        "after": list(spec.after) if spec else None,
        "spread": spec.spread if spec else None,
        "network": requested_network(spec) if spec else None,
        "address": ip_address(running) or None if (running := running_spec(vm)) else None,
        "screen": spec.screen if spec else None,
        "hardware": spec.hardware if spec else None,
        "running_hardware": vm.running_hardware,
        "cloud_init": bool(spec.cloud_init) if spec else None,
        "cpu_model": spec.cpu_model or "host" if spec else None,
        "firmware": spec.devices.firmware if spec else None,
        "tags": list(spec.tags) if spec else None,
        "health": health_of(vm, inventory) or None,
        "guest_agent": vm.guest.agent,
        "guest_addresses": list(vm.guest.addresses),
    }


def _wanted(spec: "VmSpec") -> str:
    if spec.deleted:
        return "deleted"
    return "stopped" if not spec.running else "paused" if spec.paused else "running"


async def _watch(
    cloud: "Cloud", settings: CloudSettings, host: str | None, tags: tuple[str, ...], addresses: bool
) -> None:
    """Print the list, then one line per event."""
    from plasmacloud.vmc.model.inventory import InventoryReader
    from plasmacloud.vmc.service.events import events_between

    reader, output = InventoryReader(), settings.output
    async with cloud.mirror("inventory") as mirror:
        before = reader.read(mirror.view)
        if output == "table":
            _show(await cloud.protections(), settings, host, tags, addresses)
        while True:
            revision = mirror.revision
            now = reader.read(mirror.view)
            for each in events_between(before, now):
                vm = now.vms.get(each.name) or before.vms.get(each.name)
                if each.kind != "vm" or (settings.selects(each.name) and (vm is None or vm.has_tags(tags))):
                    _tell(each, output)
            before = now
            await mirror.changed(revision)


def _tell(each: "InventoryEvent", output: str) -> None:
    now = datetime.now().astimezone()
    text = f"{now:%H:%M:%S}.{now.microsecond // 1000:03d}  {each.kind:<4}  {safe(each.name):<12}  {safe(each.what)}"
    emit_event({"time": now.isoformat(), "kind": each.kind, "name": each.name, "what": each.what}, output, text)
