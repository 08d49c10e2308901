"""`plasma host remove`: forget a host that does not come back."""

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(epilog=examples("plasma host drain h1 && ssh h1 systemctl stop plasma-host && plasma host remove h1"))
@click.argument("name", shell_complete=completion.hosts)
@cluster_command
def remove(settings: Settings, name: str) -> None:
    """Forget a host that is gone for good, and its drain.

    Refused while it is alive or VMs belong to it. One that is started again is a host again.
    """
    from plasmacloud.vmc.service import hosts

    settings.run(lambda client: hosts.remove(client, name))
    if settings.output == "table":
        click.echo(f"{name} is removed")
    else:
        emit({"name": name, "state": "removed"}, settings.output)
