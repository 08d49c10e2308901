"""`plasma host set`: change a host's tags."""

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.identity.api_paths import at


@click.command("set", epilog=examples("plasma host set h1 --tags licensed,fast", "plasma host set h1 --tags ''"))
@click.argument("name", shell_complete=completion.hosts)
@click.option("--tags", required=True, metavar="TAGS", help="All its tags, separated by commas. Empty removes them.")
@cloud_command
def set_host(settings: CloudSettings, name: str, tags: str) -> None:
    """Set the tags by which VMs require or prefer a host.

    No guest restarts. `plasma status` names the VMs that then run outside their required hosts.
    """
    from plasmacloud.vmc.service.host_details import HostDetails

    wanted = [tag for each in tags.split(",") if (tag := each.strip())]
    stored = settings.call("PATCH", at("hosts", name), HostDetails, {"tags": wanted}, repeatable=True).tags
    text = f"{name} has the tags {', '.join(stored)}" if stored else f"{name} has no tags"
    print_result({"name": name, "tags": list(stored)}, settings.output, text)
