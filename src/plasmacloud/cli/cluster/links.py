"""`plasma cluster links`: the machines' addresses, and what their probes find."""

from typing import TYPE_CHECKING

import click
import msgspec

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cluster.links.model import Fault, LinkFault, Network

if TYPE_CHECKING:
    from plasmacloud.cluster.members import ListedMachine


class _Row(msgspec.Struct, frozen=True):
    machine: str
    network: Network
    address: str
    state: str
    faults: tuple[LinkFault, ...] = ()


@click.command(epilog=examples("plasma cluster links", "plasma cluster links -o json"))
@cloud_command
def links(settings: CloudSettings) -> None:
    """List each machine's networks, and the peers that it has trouble reaching on them.

    A fault that one machine reports for all peers, and all peers for that machine, is in its NIC, cable or switch port.
    """
    from plasmacloud.cluster.members import ListedMachine

    rows = [
        _row(machine, network, address)
        for machine in settings.call("GET", "/v1/cluster/machines", list[ListedMachine])
        for network, address in machine.addresses.items()
    ]
    if settings.output == "table":
        table(
            ("MACHINE", "NETWORK", "ADDRESS", "STATE"), ((it.machine, it.network, it.address, it.state) for it in rows)
        )
    else:
        emit(rows, settings.output)


def _row(machine: "ListedMachine", network: Network, address: str) -> _Row:
    if machine.status is None or (report := machine.status.links) is None:
        return _Row(machine.name, network, address, "not probed" if machine.status else "not reporting")
    faults = tuple(it for it in report.faults if it.network is network or it.fault in (Fault.SILENT, Fault.UNANSWERED))
    state = "; ".join(filter(None, (report.problem, *map(_describe, faults))))
    return _Row(machine.name, network, address, state or "ok", faults)


def _describe(fault: LinkFault) -> str:
    words = {
        Fault.DOWN: "down",
        Fault.MTU: f"drops packets of {fault.mtu} bytes",
        Fault.LOSS: f"{fault.loss_percent}% loss",
    }.get(fault.fault, "no answer")
    return f"{fault.peer}: {words}" + (f" (via {fault.detour})" if fault.detour else "")
