"""`plasma vm show`: a VM's state, the reason for its placement, and the timing of its recent moves."""

import contextlib
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, format_time, safe, table
from plasmacloud.cli.vm.listing import MIB, vm_plain

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.inventory import Inventory, View, Vm
    from plasmacloud.vmc.model.records import Move, VmSpec
    from plasmacloud.vmc.service.protection import Protections

_STEPS = (
    ("place", "detected_ns", "committed_ns"),
    ("fence", "committed_ns", "fenced_ns"),
    ("start", "fenced_ns", "started_ns"),
    ("boot", "started_ns", "running_ns"),
)
"""The steps of a move, each with its start and end field. The last two timestamps use the clock of the VM's host."""
_LIVE_STEPS = (
    ("place", "detected_ns", "committed_ns"),
    ("fence", "committed_ns", "fenced_ns"),
    ("start", "fenced_ns", "running_ns"),
    ("boot", "", ""),
    ("still", "stopped_ns", "running_ns"),
)
"""The steps of a live migration."""


@click.command(
    epilog=examples(
        "plasma vm show web1",
        "plasma vm show web1 -o json | jq '.moves[-1].seconds'      # how long the last failover took",
    )
)
@click.argument("name", shell_complete=completion.vms)
@project_command("name")
def show(settings: CloudSettings, name: str) -> None:
    """Show a VM's state, host, placement reason, disk and recent moves.

    \b
    MOVES, newest first (the step columns may be hidden in terminals narrower than 120 columns)
      PROOF     the evidence that no older instance could write when this one started
      PLACE     time from detecting the cause to committing the new generation
      FENCE     time until the pool had fenced all older generations from the disk
      START     time until the host had started QEMU
      BOOT      time until the guest's first instruction
      DOWNTIME  the pause of a live migration; PLACE is then the memory copy
      TOTAL     time from the cause to the running guest
    """
    protections, moves, copies = settings.run(lambda cloud: _read(cloud, name))
    vm = protections.inventory.vms[name]
    if settings.output != "table":
        emit({**_plain(vm, protections, moves), "copies": copies}, settings.output)
        return
    facts = _facts(vm, protections, moves)
    if copies is not None:
        facts.append(("replicas", safe(copies["says"])))
        if restore := copies.get("restore"):
            facts.append(("restore", safe(restore["says"])))
    for label, value in facts:
        click.echo(f"{label:<11} {value}")
    if moves:
        click.echo()
        table(
            ["GEN", "WHEN", "CAUSE", "FROM", "TO", "PROOF", "PLACE", "FENCE", "START", "BOOT", "DOWNTIME", "TOTAL"],
            map(_cells, moves[::-1]),
            details=("PROOF", "PLACE", "FENCE", "START", "BOOT"),
        )
        for move in (move for move in moves[::-1] if move.cpu_fallback):
            click.echo(f"generation {move.generation} {safe(move.cpu_fallback)}")


async def _read(cloud: "Cloud", name: str) -> "tuple[Protections, tuple[Move, ...], dict[str, Any] | None]":
    """Read the protection status, the VM's moves, and its disk's replica status (None if it has no disk yet)."""
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.vms import no_such_vm

    protections = await cloud.protections(name, alone=True)
    if (vm := protections.inventory.vms.get(name)) is None or _depends_on_others(vm):
        protections = await cloud.protections(name)  # For a missing VM, the others give a similar name.
    vms = protections.inventory.vms
    if name not in vms:
        raise no_such_vm(name, vms)
    state, owner = await cloud.state("replicas", "moves", vm=name), vms[name].owner
    places = replica_status_in(state.view)
    copies = next((it for it in places.copies.values() if owner and (it.vm, it.uuid) == (name, owner.uuid)), None)
    return protections, _moves_in(state.view, name), None if copies is None else places.plain(copies)


def _depends_on_others(vm: "Vm") -> bool:
    """Return whether a VM's description has its peers on a network, or the reason why it finds no host."""
    from plasmacloud.vmc.model.network_names import ip_address
    from plasmacloud.vmc.model.records import Phase
    from plasmacloud.vmc.model.running_settings import running_spec

    spec = running_spec(vm) or vm.spec
    return bool(spec and ip_address(spec)) or (vm.owner is not None and vm.owner.phase is Phase.WAITING)


def _moves_in(view: "View", name: str) -> "tuple[Move, ...]":
    """Return a VM's moves, newest last, skipping any that cannot be decoded."""
    import msgspec

    from plasmacloud.vmc.model.records import MOVES, Move, decode_record

    moves = []
    for key, kv in view.items():
        if key.startswith(f"{MOVES}{name}/"):
            with contextlib.suppress(msgspec.MsgspecError):
                moves.append(decode_record(kv.value, Move))
    return tuple(moves)


def _facts(vm: "Vm", protections: "Protections", moves: "tuple[Move, ...]") -> list[tuple[str, str]]:
    """Return (label, value) rows, most important first."""
    from plasmacloud.vmc.model.hardware import describe_version
    from plasmacloud.vmc.model.running_settings import running_spec
    from plasmacloud.vmc.service.vm_state import reason_of, state_of

    inventory, protection = protections.inventory, protections.of(vm)
    spec, owner, export = vm.spec, vm.owner, vm.current_export
    facts = [("name", safe(vm.name)), ("state", state_of(vm, inventory))]
    if reason := reason_of(vm, inventory):
        facts.append(("reason", safe(reason)))
    facts += _guest_facts(vm, inventory)
    if owner is not None:
        facts += [("host", safe(owner.host) or "-"), ("generation", str(owner.generation))]
    if protection is not None:
        facts.append(("protected", "yes" if protection.protected else f"no: {safe(protection.why)}"))
    if owner is not None and owner.stayed:
        facts.append(("did not move", safe(owner.stayed)))
    if why := _why(vm, inventory, moves):
        facts.append(("placement" if owner and owner.host else "not placed", safe(why)))
    if spec is not None:
        running = running_spec(vm) or spec
        size = format_size(spec.disk_bytes) if spec.disk_bytes else "as large as its image"
        facts.append(("size", f"{running.cpus} CPU, {format_size(running.memory_mib * MIB)} memory"))
        facts.append(("cpu model", safe(spec.cpu_model or "host")))
        if owner is not None and owner.host and owner.cpu_model not in (None, spec.cpu_model):
            facts.append(("running as", safe(owner.cpu_model or "host")))
        hardware = describe_version(spec.hardware)
        if vm.running_hardware not in (None, spec.hardware):
            hardware += f" after the next start; now running version {vm.running_hardware}"
        facts.append(("hardware", hardware))
        facts.append(("image", safe(spec.declared_image)))
        facts.append(("disk", f"{size}, in pool {safe(spec.pool)}"))
        if network := _network(running, inventory):
            facts.append(("network", safe(network)))
        facts += _device_facts(vm, spec)
        if spec.cloud_init:
            options = {"address": spec.ip, "gateway": spec.gateway, "DNS": (*spec.dns, *spec.dns_search)}
            given = [f"{label} {' '.join(values)}" for label, values in options.items() if values]
            facts.append(("cloud-init", safe(", ".join(["yes", *given]) + f"; see `plasma vm key list {vm.name}`")))
        if order := _order(spec):
            facts.append(("scheduling", order))
    if export is not None and export.rbd is not None:
        images = ("/".join(filter(None, (export.rbd.ceph_pool, *image))) for image in export.rbd.images.values())
        facts += [("RBD images", safe(", ".join(images))), ("Ceph user", safe(f"client.{export.rbd.user}"))]
        if export.closed:
            generation, *clients = export.closed
            proof = f"blocklisted {', '.join(clients)}" if clients else "none of its clients was admitted"
            facts.append(("fenced", safe(f"{generation}: {proof}")))
    elif export is not None and export.name:
        facts.append(("export", safe(f"{export.name} at {export.address}")))
    return facts


def _guest_facts(vm: "Vm", inventory: "Inventory") -> list[tuple[str, str]]:
    """Return the rows about the guest's operating system."""
    from plasmacloud.vmc.service.vm_state import health_of

    guest, check = vm.guest, vm.spec.health_check if vm.spec is not None else ""
    how = f"check {check}" if check else "by its guest agent; no check resets it"
    rows = {
        "health": f"{health or 'unknown'} ({how})" if (health := health_of(vm, inventory)) or check else "",
        "resets": f"{guest.resets}, the last because {guest.last_reset}" if guest.resets else "",
        "addresses": ", ".join(guest.addresses),
    }
    return [(label, safe(value)) for label, value in rows.items() if value]


def _device_facts(vm: "Vm", spec: "VmSpec") -> list[tuple[str, str]]:
    """Return the rows for the devices and settings that differ from the defaults."""
    from plasmacloud.vmc.model.configuration import configuration_of
    from plasmacloud.vmc.model.devices import DEFAULT_BOOT
    from plasmacloud.vmc.service.pending_settings import pending_settings
    from plasmacloud.vmc.service.vm_devices import list_disks, list_nics
    from plasmacloud.vmc.service.vm_state import describe_growth

    devices, settings = spec.devices, configuration_of(spec)
    rows = [
        (it.name, f"{it.network}{f' VLAN {it.vlan}' if it.vlan else ''}, {it.model}, as {it.mac}, {it.state}")
        for it in list_nics(vm)
        if it.name != "nic0" or it.vlan or it.model != "virtio"
    ]
    states = {it.name: it.state for it in list_disks(vm, None)}
    for name, disk in (settings.disks or {}).items():
        size = format_size(disk.size_bytes) if disk.size_bytes else "as large as its image"
        rows.append(
            ("disk", f"{name}: {size}, {disk.bus if disk.attached and states[name] == 'attached' else states[name]}")
        )
    extras = {
        f"{devices.disk_bus.upper()} root disk": devices.disk_bus != "virtio",
        "TPM 2.0": devices.tpm,
        "watchdog": devices.watchdog,
    }
    limits = {"IOPS": devices.disk_iops, "MiB/s": devices.disk_mibps}
    maxima = {"vCPUs": devices.max_cpus, "MiB": devices.max_memory_mib}
    rows += [
        ("can grow to", ", ".join(f"{value} {unit}" for unit, value in maxima.items() if value)),
        ("growth", describe_growth(vm)),
        ("passthrough", ", ".join(devices.host_devices)),
        ("disk limits", ", ".join(f"{value} {unit}" for unit, value in limits.items() if value)),
        ("cpu limit", f"{devices.cpu_limit:g} of the host's cores" if devices.cpu_limit else ""),
        ("net limit", f"{devices.net_limit_mbit} Mbit/s" if devices.net_limit_mbit else ""),
        ("cdrom", settings.cdrom or ""),
        ("driver cd", settings.driver_cdrom or ""),
        ("guest type", devices.guest_type if devices.guest_type != "generic" else ""),
        ("smbios uuid", devices.smbios_uuid),
        ("boot order", ", ".join(devices.boot) if devices.boot != DEFAULT_BOOT else ""),
        ("firmware", devices.firmware if devices.firmware != "bios" else ""),
        ("devices", ", ".join(name for name, present in extras.items() if present)),
        ("shutdown", f"within {format_duration(spec.guest_timeout_s())}" if spec.guest_timeout_s() else ""),
        ("freeze", "" if spec.freeze else "never"),
        ("freeze limit", format_duration(spec.freeze_timeout_s) if spec.freeze_timeout_s else ""),
        ("only on", ", ".join(spec.hosts)),
        ("prefers", ", ".join(spec.prefer_hosts)),
        ("on drain", "live migration only" if spec.require_live_migration else ""),
        ("balancing", "" if spec.balance else "off"),
        ("deletion", "protected" if spec.deletion_protection else ""),
        *(("on restart", str(each)) for each in pending_settings(vm)),
        ("tags", ", ".join(spec.tags)),
    ]
    notes = [("" if number else "notes", line.expandtabs()) for number, line in enumerate(spec.notes.splitlines())]
    return [(label, safe(value)) for label, value in [*(row for row in rows if row[1]), *notes]]


def _network(spec: "VmSpec", inventory: "Inventory") -> str:
    """Describe the VM's network, addresses and peers. Return "" if it has no NIC."""
    from plasmacloud.common.network_model.nics import mac_address
    from plasmacloud.vmc.model.network_names import ip_address, requested_network

    if requested_network(spec) == "none":
        return ""
    said = f"{requested_network(spec)}, as {spec.devices.mac or mac_address(spec.uuid)}"
    if not (address := ip_address(spec)):
        return said
    specs = (vm.spec for vm in inventory.vms.values() if vm.spec and vm.name != spec.name)
    others = [it.name for it in specs if requested_network(it) == requested_network(spec)]
    return f"{said} and {address}, with {', '.join(others) or 'no other VMs'}"


def _order(spec: "VmSpec") -> str:
    """Describe the VM's priority, start order and anti-affinity. Return "" if all are defaults."""
    parts = [f"priority {spec.priority}"] if spec.priority else []
    if spec.after:
        parts.append(f"after {safe(', '.join(spec.after))}")
    if spec.spread:
        parts.append(f"spread group {safe(repr(spec.spread))}")
    return "; ".join(parts)


def _why(vm: "Vm", inventory: "Inventory", moves: "tuple[Move, ...]") -> str:
    """Return why the VM's host was chosen or, for a waiting VM, why no host fits now."""
    from plasmacloud.vmc.controller.capacity import where_now
    from plasmacloud.vmc.model.records import Phase

    owner = vm.owner
    if owner is None:
        return ""
    if owner.phase is Phase.WAITING:
        choice = where_now(inventory, vm.name)
        return "" if choice is None or choice.host else choice.why
    last = next((move for move in moves if move.generation == owner.generation), None)
    if last is None or not owner.host:
        return ""
    confirmed = f" ({last.from_host} confirmed dead by {last.confirmed})" if last.confirmed else ""
    return f"{last.cause}{confirmed}; {last.why}"


def _seconds(move: "Move") -> dict[str, float | None]:
    """Return the duration of each step and of the whole move, or None for a step that has not happened.

    Durations are clamped to 0, because the clocks of two hosts may differ.
    """
    found: dict[str, float | None] = {}
    for step, begin, end in _LIVE_STEPS if move.stopped_ns else _STEPS:
        began_ns, ended_ns = (getattr(move, each) if each else 0 for each in (begin, end))
        found[step] = max(0.0, round((ended_ns - began_ns) / 1e9, 3)) if began_ns and ended_ns else None
    whole = move.detected_ns and move.running_ns
    found.setdefault("still", None)
    found["whole"] = max(0.0, round((move.running_ns - move.detected_ns) / 1e9, 3)) if whole else None
    return found


def _cells(move: "Move") -> list[object]:
    return [
        move.generation,
        format_time(move.detected_ns / 1e9 or None),
        f"{safe(move.cause)}, not done" if move.problem else safe(move.cause),
        safe(move.from_host) or "-",
        safe(move.to_host) or "-",
        safe(move.proof) or "-",
        *("-" if seconds is None else format_duration(seconds) for seconds in _seconds(move).values()),
    ]


def _plain(vm: "Vm", protections: "Protections", moves: "tuple[Move, ...]") -> dict[str, Any]:
    import msgspec

    from plasmacloud.vmc.model.configuration import configuration_of
    from plasmacloud.vmc.service.pending_settings import needs_restart, pending_settings

    export, report = vm.current_export, vm.current_report
    return {
        **vm_plain(vm, protections),
        **(msgspec.json.decode(msgspec.json.encode(configuration_of(vm.spec))) if vm.spec is not None else {}),
        "needs_restart": needs_restart(vm),
        "pending": msgspec.to_builtins(pending_settings(vm)),
        "resets": vm.guest.resets,
        "last_reset": vm.guest.last_reset or None,
        "why": _why(vm, protections.inventory, moves),
        "pool_says": vm.pool_says,
        "export": None
        if export is None
        else {"name": export.name, "address": export.address, "problem": export.problem},
        "process": None
        if report is None
        else {"state": report.state.value, "pid": report.pid, "status": report.status},
        "moves": [_move_plain(move) for move in moves],
    }


def _move_plain(move: "Move") -> dict[str, Any]:
    detected = datetime.fromtimestamp(move.detected_ns / 1e9, UTC).isoformat() if move.detected_ns else None
    return {
        "generation": move.generation,
        "cause": move.cause,
        "from": move.from_host or None,
        "to": move.to_host or None,
        "why": move.why,
        "cpu_fallback": move.cpu_fallback or None,
        "confirmed": move.confirmed or None,
        "proof": move.proof or None,
        "closed": list(move.closed),
        "problem": move.problem or None,
        "controller": move.controller or None,
        "detected": detected,
        "seconds": _seconds(move),
    }
