"""`plasma pool promote`, `end-roll-call` and `cancel-rollback`: continue with a disk although data may be lost."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command, project_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.model.replica_status import ReplicaStatus
    from plasmacloud.vmc.model.storage_records import Copies

_CONSENT = click.option(
    "--accept-data-loss", "--yes", is_flag=True, help="Do it. Without this flag, the command only checks."
)


@click.command(epilog=examples("plasma pool promote web", "plasma pool promote web --accept-data-loss"))
@click.argument("vm")
@click.option("--server", default="", metavar="NAME", help="The storage server to use, if several have a replica.")
@_CONSENT
@project_command("vm")
def promote(settings: CloudSettings, vm: str, server: str, accept_data_loss: bool) -> None:
    """Restart VM from an outdated replica, because its up-to-date replicas are permanently lost.

    The VM then lacks everything that it wrote after that replica fell out of sync. If a lost server returns, its newer
    data is kept as a diverged replica. The command is refused while an up-to-date replica is online.

    It also chooses between diverged replicas: the data on --server is kept, and the others are overwritten.
    """
    chosen = _request(settings, vm, server, accept_data_loss=accept_data_loss)
    if not accept_data_loss:
        raise _without_consent(vm, chosen, _read_disks(settings).get(vm))
    say(f"{chosen} is now the primary of {vm}; `plasma vm show {vm}` shows whether its replica is usable")


@click.command(
    epilog=examples("plasma pool end-roll-call n3-41c7", "plasma pool end-roll-call n3-41c7 --accept-data-loss")
)
@click.argument("servers", nargs=-1, required=True, metavar="SERVER...")
@_CONSENT
@cloud_command
def end_roll_call(settings: CloudSettings, servers: tuple[str, ...], accept_data_loss: bool) -> int:
    """Stop waiting for lost storage servers after a restore of the store.

    After such a restore, each disk waits until all its replicas have answered, because any of them may have newer data.
    This command ends the wait of every disk that waits only for these servers, and restarts its VM without that data.

    The exit code is 9 if some of these disks still wait.
    """
    status = _read_status(settings)
    waiting = {it.vm: it for it in status.copies.values() if it.awaited and {*it.awaited} <= {*servers}}
    if not waiting:
        others = sorted({name for it in status.copies.values() for name in it.awaited})
        hint = f"the disks wait for {', '.join(others)}" if others else None
        raise ConfigError(f"no disk waits only for {', '.join(servers)}", hint=hint)
    if not accept_data_loss:
        raise ConfigError(
            f"{', '.join(servers)} may have newer data of {', '.join(sorted(waiting))}, and ending the wait would "
            "restart these VMs, so nothing was changed",
            hint="start the missing servers if you can; otherwise pass --accept-data-loss",
        )
    failures = 0
    for vm, copies in sorted(waiting.items()):
        try:
            # Naming the server keeps the request from promoting an outdated replica if this one fails meanwhile.
            if (server := next((it for it in copies.complete if it in status.servers), None)) is None:
                raise PlasmaError(f"no up-to-date replica is online; see `plasma vm show {vm}`")
            say(f"{vm} continues with the replica on {_request(settings, vm, server, accept_data_loss=True)}")
        except PlasmaError as error:
            say(f"{vm} still waits: {error}", color="yellow")
            failures += 1
    return ExitCode.INCOMPLETE if failures else ExitCode.OK


@click.command(epilog=examples("plasma pool cancel-rollback web --accept-data-loss"))
@click.argument("vm")
@_CONSENT
@project_command("vm")
def cancel_rollback(settings: CloudSettings, vm: str, accept_data_loss: bool) -> None:
    """Cancel a rollback of VM that cannot finish, because its snapshot is lost.

    The disk may then hold a mixture of old and new data. Roll back to another snapshot instead if you can.
    """
    copies = _read_disks(settings).get(vm)
    if copies is None or not copies.restoring:
        raise ConfigError(f"there is no rollback of {vm} to cancel", hint=f"see `plasma vm show {vm}`")
    if copies.awaited or copies.diverged:
        raise ConfigError(f"the replicas of {vm} need a decision first", hint=f"see `plasma vm show {vm}`")
    _request(settings, vm, copies.server, accept_data_loss=accept_data_loss)
    if not accept_data_loss:
        raise _without_consent(vm, copies.server, copies)
    say(f"cancelled the rollback of {vm}")


def _request(settings: CloudSettings, vm: str, server: str, *, accept_data_loss: bool) -> str:
    """Check or perform a promotion, and return the chosen server."""
    from plasmacloud.vmc.service.requests.pool_requests import PromotionAnswer, PromotionRequest

    request = PromotionRequest(server=server, accept_data_loss=accept_data_loss)
    return settings.call("POST", at("vms", vm, "promote-replica"), PromotionAnswer, request).server


def _read_status(settings: CloudSettings) -> "ReplicaStatus":
    from plasmacloud.vmc.model.replica_status import replica_status_in

    return replica_status_in(settings.run(lambda cloud: cloud.state("replicas")).view)


def _read_disks(settings: CloudSettings) -> "dict[str, Copies]":
    return {each.vm: each for each in _read_status(settings).copies.values()}


def _without_consent(vm: str, chosen: str, copies: "Copies | None") -> ConfigError:
    loss, advice = _describe_loss(vm, chosen, copies)
    return ConfigError(f"{loss}, so nothing was changed", hint=f"{advice} pass --accept-data-loss")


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
