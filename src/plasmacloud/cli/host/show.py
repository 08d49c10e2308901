"""`plasma host show`: a host's capabilities, VMs and failover plan."""

from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.host.listing import memory_share, share
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.service.host_details import HostDetails


@click.command(epilog=examples("plasma host show h1", "plasma host show h1 -o json | jq .pools"))
@click.argument("name", shell_complete=completion.hosts)
@cloud_command
def show(settings: CloudSettings, name: str) -> None:
    """Show a host's capabilities, reachable pools and networks, and VMs.

    The accelerator shown is the one with which the host has booted a guest. For each VM, the table shows where it would
    restart if the host died now.
    """
    from plasmacloud.vmc.service.host_details import HostDetails

    host = settings.call("GET", at("hosts", name), HostDetails)
    if settings.output != "table":
        emit(host, settings.output)
        return
    for label, value in _facts(host):
        if value:
            click.echo(f"{label:<11} {safe(value)}")
    if host.if_it_died:
        click.echo()
        rows = [[safe(vm.name), safe(vm.to or "nowhere"), safe(vm.why)] for vm in host.if_it_died]
        table(["VM", "WOULD GO TO", "WHY"], rows)


def _facts(host: "HostDetails") -> list[tuple[str, str | None]]:
    """Return (label, value) rows. The value is empty if it is unknown or does not apply."""
    pools = [f"{way.pool} at {way.address}{'' if way.reached else ' (unreachable)'}" for way in host.pools]
    return [
        ("name", host.name),
        ("state", host.state),
        *(("condition", condition.message) for condition in host.conditions),
        ("drained for", host.drain.reason if host.drain else None),
        ("declared by", f"{host.death.operator}: {host.death.reason}" if host.death else None),
        ("tags", ", ".join(host.tags)),
        ("accelerator", host.accelerator),
        ("QEMU", host.qemu),
        ("hardware", f"up to version {host.hardware}" if host.hardware else None),
        ("processor", host.cpu),
        ("CPUs", share(host.cpus_taken, host.cpus)),
        ("memory", memory_share(host)),
        ("devices", ", ".join(f"{it} ({share(host.devices_taken.get(it), n)})" for it, n in host.devices.items())),
        ("pools", ", ".join(pools)),
        ("networks", ", ".join(host.networks)),
        ("consoles", host.console),
        ("VMs", ", ".join(host.vms) or "none"),
    ]
