"""`plasma pool promote`: continue from an outdated replica after all current ones were lost."""

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples


@click.command(epilog=examples("plasma pool promote web", "plasma pool promote web --accept-data-loss"))
@click.argument("vm")
@click.option("--server", default="", metavar="NAME", help="The storage server to use, if several have a replica.")
@click.option("--accept-data-loss", is_flag=True, help="Do it. Without this flag, the command only checks.")
@project_command("vm")
def promote(settings: CloudSettings, vm: str, server: str, accept_data_loss: bool) -> None:
    """Restart VM from an outdated replica, because its up-to-date replicas are permanently lost.

    Everything that the guest wrote after that replica fell out of sync is lost. If a lost server returns, its newer
    data is overwritten. The command is refused while an up-to-date replica is online.

    After a restore of the store, it also ends the wait for a server that will not return, and chooses between replicas
    that have diverged: the data on --server is kept, and the others are overwritten. With the current primary as
    --server, it cancels a rollback that cannot finish.
    """

    chosen = settings.run(lambda cloud: cloud.promote(vm, server, accept_data_loss=accept_data_loss))
    if not accept_data_loss:
        raise ConfigError(
            f"the replica on {chosen} may lack the latest writes of {vm}, so nothing was changed",
            hint="bring back a server with an up-to-date replica if you can; otherwise pass --accept-data-loss",
        )
    say(f"{chosen} is now the primary of {vm}; `plasma vm show {vm}` shows whether its replica is usable")
