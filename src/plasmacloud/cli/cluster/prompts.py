"""`plasma cluster prompts`: whether commands ask before they destroy data."""

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result


@click.command(epilog=examples("plasma cluster prompts", "plasma cluster prompts --ask"))
@click.option("--ask/--no-ask", default=None, help="Turn the questions on or off for all users.")
@cloud_command
def prompts(settings: CloudSettings, ask: bool | None) -> None:
    """Show or set whether commands such as `plasma vm delete` ask when they are typed at a terminal."""
    from plasmacloud.operations.api.cluster_routes import Prompts

    change = None if ask is None else {"ask": ask}
    stored = settings.call("PATCH" if change else "GET", "/v1/cluster/prompts", Prompts, change)
    text = f"commands {'ask' if stored.ask else 'do not ask'} before they destroy data"
    print_result(stored, settings.output, text)
