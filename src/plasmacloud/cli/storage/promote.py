"""`plasma pool promote`: continue from an outdated replica after all current ones were lost."""

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(epilog=examples("plasma pool promote web", "plasma pool promote web --accept-data-loss"))
@click.argument("vm")
@click.option("--server", default="", metavar="NAME", help="The storage server to use, if several have a replica.")
@click.option("--accept-data-loss", is_flag=True, help="Do it. Without this flag, the command only checks.")
@cluster_command
def promote(settings: Settings, vm: str, server: str, accept_data_loss: bool) -> None:
    """Restart VM from an outdated replica, because its up-to-date replicas are permanently lost.

    Everything that the guest wrote after that replica fell out of sync is lost. If a lost server returns, its newer
    data is overwritten. The command is refused while an up-to-date replica is online.
    """
    from plasmacloud.vmc.service.promotion import promote_replica

    chosen = settings.run(lambda client: promote_replica(client, vm, server, dry_run=not accept_data_loss))
    if not accept_data_loss:
        raise ConfigError(
            f"the replica on {chosen} lacks the latest writes of {vm}, so nothing was changed",
            hint="bring back a server with an up-to-date replica if you can; otherwise pass --accept-data-loss",
        )
    say(f"{chosen} is now the primary of {vm}; `plasma vm show {vm}` shows whether its replica is usable")
