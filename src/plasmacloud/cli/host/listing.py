"""`plasma host list`: hosts with their state and resource usage."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import Columns, print_listing, safe

if TYPE_CHECKING:
    from plasmacloud.vmc.service.host_status import HostStatus

_MIB = 1 << 20


@click.command(
    epilog=examples("plasma host list", "plasma host list -o json | jq -r '.[] | select(.state == \"lost\").name'")
)
@cloud_command
def list_hosts(settings: CloudSettings) -> None:
    """List the hosts.

    \b
    STATE    ready
             unhealthy: alive, but a check fails; see `plasma host show`
             starting: alive, but its agent has not registered yet
             lost: its lease has expired, and its VMs fail over
             dead: lost, and confirmed dead by an operator
             draining: accepts no new VMs, but still has some
             drained: accepts no new VMs, and has none left
    VMS      number of VMs assigned to the host
    CPUS     allocated to VMs, of the total available; likewise MEMORY
    BRIDGES  bridges that VMs can attach to; shown only if there are any
    """
    from plasmacloud.vmc.service.host_status import HostStatus

    hosts = settings.call("GET", "/v1/hosts", list[HostStatus])
    columns: Columns[HostStatus] = {
        "NAME": lambda host: safe(host.name),
        "STATE": lambda host: host.state,
        "VMS": lambda host: len(host.vms),
        "CPUS": lambda host: share(host.cpus_taken, host.cpus),
        "MEMORY": memory_share,
        "ACCELERATOR": lambda host: safe(host.accelerator or ""),
        "QEMU": lambda host: safe(host.qemu or ""),
    }
    if any(host.bridges for host in hosts):
        columns["BRIDGES"] = lambda host: safe(" ".join(host.bridges))
    print_listing(hosts, settings.output, columns)


def share(taken: int | None, whole: int | None, unit: int = 0) -> str:
    """Format usage as ``2 of 4``. With ``unit`` (bytes per unit), format both numbers as sizes."""
    if whole is None:
        return "-"
    return " of ".join(format_size(number * unit) if unit else str(number) for number in (taken or 0, whole))


def memory_share(host: "HostStatus") -> str:
    """Format the host's allocated and total memory."""
    return share(host.memory_taken_mib, host.memory_mib, _MIB)
