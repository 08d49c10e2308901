"""`plasma cluster members`: list the machines of a cluster."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, format_time, table

if TYPE_CHECKING:
    from plasmacloud.cluster.members import ListedMachine

_WARN_DAYS = 30


@click.command(epilog=examples("plasma cluster members", "plasma cluster members -o json"))
@cloud_command
def members(settings: CloudSettings) -> None:
    """List the machines and their roles.

    \b
    STATE        ready, the roles that are not ready, or silent (no heartbeat for ten seconds)
    RUNS         the roles, with restart counts in brackets
    PROGRAM      the PlasmaCloud release
    CERTIFICATE  the expiry date; certificates are renewed automatically well before it
    ZONE         the machine's zone, if any machine has one
    """
    from plasmacloud.cluster.members import ListedMachine

    machines = settings.call("GET", "/v1/cluster/machines", list[ListedMachine])
    columns = ("NAME", "ADDRESS", "STATE", "RUNS", "PROGRAM", "CERTIFICATE")
    if settings.output == "table" and any(machine.zone for machine in machines):
        table((*columns, "ZONE"), ((*_cells(machine), _zone_cell(machine)) for machine in machines))
    elif settings.output == "table":
        table(columns, map(_cells, machines))
    else:
        emit(machines, settings.output)


def _zone_cell(machine: "ListedMachine") -> str:
    return (machine.zone or "-") + (" (witness)" if machine.witness and machine.zone != "witness" else "")


def _cells(machine: "ListedMachine") -> tuple[str, ...]:
    status = machine.status
    if status is None:
        return machine.name, machine.address, machine.state, ", ".join(machine.roles), "-", "-"
    runs = [f"{role.name} ({role.restarts})" if role.restarts else role.name for role in status.roles]
    until = datetime.fromtimestamp(status.certificate_until_ns / 1e9, UTC)
    left = (until - datetime.now(UTC)).days
    soon = f" (in {left} days)" if left < _WARN_DAYS else ""
    certificate = f"{format_time(until.timestamp())}{soon}" if status.certificate_until_ns else "-"
    return machine.name, machine.address, machine.state, ", ".join(runs), status.program, certificate
