"""`plasma pool promote`: continue from an outdated replica after all current ones were lost."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.common.authorization.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.model.records import Copies


@click.command(epilog=examples("plasma pool promote web", "plasma pool promote web --accept-data-loss"))
@click.argument("vm")
@click.option("--server", default="", metavar="NAME", help="The storage server to use, if several have a replica.")
@click.option("--accept-data-loss", "--yes", is_flag=True, help="Do it. Without this flag, the command only checks.")
@project_command("vm")
def promote(settings: CloudSettings, vm: str, server: str, accept_data_loss: bool) -> None:
    """Restart VM from an outdated replica, because its up-to-date replicas are permanently lost.

    The VM then lacks everything that it wrote after that replica fell out of sync. If a lost server returns, its newer
    data is kept as a diverged replica. The command is refused while an up-to-date replica is online.

    It also chooses between diverged replicas: the data on --server is kept, and the others are overwritten. After a
    restore of the store, it ends the wait for a server that will not return, and restarts the VM. With the current
    primary as --server, it cancels a rollback that cannot finish.
    """
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.requests.pool_requests import PromotionAnswer, PromotionRequest

    request = PromotionRequest(server=server, accept_data_loss=accept_data_loss)
    chosen = settings.call("POST", at("vms", vm, "promote-replica"), PromotionAnswer, request).server
    if not accept_data_loss:
        disks = replica_status_in(settings.run(lambda cloud: cloud.state("replicas")).view).copies.values()
        loss, advice = _describe_loss(vm, chosen, next((each for each in disks if each.vm == vm), None))
        raise ConfigError(f"{loss}, so nothing was changed", hint=f"{advice} pass --accept-data-loss")
    say(f"{chosen} is now the primary of {vm}; `plasma vm show {vm}` shows whether its replica is usable")


def _describe_loss(vm: str, chosen: str, copies: "Copies | None") -> tuple[str, str]:
    """Return what the promotion would lose, and the beginning of the hint."""
    if copies is not None and copies.awaited:
        loss = f"{', '.join(copies.awaited)} may have newer data of {vm} than {chosen}"
        return f"{loss}, and ending the wait would restart the VM", "start the missing servers if you can; otherwise"
    if copies is not None and copies.diverged and chosen in (*copies.diverged, *copies.complete):
        restarts = chosen in copies.diverged
        losers = sorted({*copies.diverged, *(copies.complete if restarts else ())} - {chosen})
        loss = f"keeping the data on {chosen} would overwrite that on {', '.join(losers) or 'any other server'}"
        return f"{loss}, and would {'' if restarts else 'not '}restart {vm}", "save what you need from there, and then"
    if copies is not None and copies.restoring and chosen == copies.server:
        loss = f"cancelling the rollback may leave {vm} partly rolled back"
        return loss, "roll back to another snapshot if you can; otherwise"
    loss = f"the replica on {chosen} lacks the latest writes of {vm}"
    return loss, "bring back a server with an up-to-date replica if you can; otherwise"
