"""`plasma cluster close`: require credentials on every port of a cluster that an earlier release created."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.cluster.administrator import FirstAdministrator, administrator_options
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.cluster.members import ListedMachine

_CLOSES_S = 120.0
_LOOK_S = 0.5


@click.command(epilog=examples("plasma cluster close", "plasma cluster close --admin ann --admin-password-file pw"))
@administrator_options
@click.option("--force", is_flag=True, help="Proceed although servers that are not cluster machines lose their access.")
@cluster_command
def close(settings: Settings, admin: str, admin_password_file: Path | None, force: bool) -> None:
    """Require credentials on every port, as in a new cluster. Run it as root on any machine.

    Afterwards the store, disks and host agents admit only the cluster's machines. People sign in at the API and the
    console, and /metrics needs a token. Programs that use the store with a certificate of their own lose their access.

    VMs keep running. The API, console and metrics roles restart. A machine that is down closes when it returns.
    """
    from plasmacloud.base import pki
    from plasmacloud.cluster.openings import close_cluster, plan_closing, read_openness

    administrator = FirstAdministrator(admin, admin_password_file)
    own = None if settings.tls is None else settings.tls.certificate

    async def run(client: "Client") -> "list[ListedMachine]":
        missing = plan_closing(await read_openness(client), pki.key_digest(own) if own else "", force=force)
        for line in await administrator.create(client):
            say(line)
        await close_cluster(client, missing)
        say("waiting for the machines to close their ports")
        return await _until_closed(client)

    machines = settings.run(run)
    silent = [machine.name for machine in machines if machine.status is None]
    if settings.output != "table":
        emit({"state": "closed", "silent": silent}, settings.output)
        return
    click.echo(
        "The cluster is closed." + (f" These machines close when they return: {', '.join(silent)}." * bool(silent))
    )
    click.echo("If Prometheus scrapes the machines, give it a token; see: plasma cluster monitoring --help")


async def _until_closed(client: "Client") -> "list[ListedMachine]":
    """Wait until all running machines report that nothing is open. Raises `PlasmaError`."""
    from plasmacloud.cluster.closing import SIGN_IN_ROLES
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.cluster.openings import describe_openings
    from plasmacloud.cluster.supervisor.policy import RoleState

    def is_restarting(machine: "ListedMachine") -> bool:
        roles = machine.status.roles if machine.status else ()
        return any(role.name in SIGN_IN_ROLES and role.state != RoleState.READY for role in roles)

    deadline_s = asyncio.get_running_loop().time() + _CLOSES_S
    while True:
        machines = await list_machines(client)
        late = {each.name: found for each in machines if each.status and (found := describe_openings([each.status]))}
        is_over = asyncio.get_running_loop().time() > deadline_s
        if not late and (is_over or not any(map(is_restarting, machines))):
            return machines
        if is_over:
            raise PlasmaError(
                "; ".join(f"on {name}, {found[0]}" for name, found in late.items()),
                hint="set `iam = true` under [api] and [console] there, and run: plasma server --reload",
            )
        await asyncio.sleep(_LOOK_S)
