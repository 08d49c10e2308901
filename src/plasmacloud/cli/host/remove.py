"""`plasma host remove`: remove a host permanently."""

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.identity.api_paths import at


@click.command(epilog=examples("plasma host drain h1 && ssh h1 systemctl stop plasma-host && plasma host remove h1"))
@click.argument("name", shell_complete=completion.hosts)
@cloud_command
def remove(settings: CloudSettings, name: str) -> None:
    """Remove a host permanently, together with its drain.

    Refused while the host is alive or still has VMs. A removed host that is started again rejoins the cluster.
    """

    settings.call("DELETE", at("hosts", name), object)
    print_result({"name": name, "state": "removed"}, settings.output, f"{name} is removed")
