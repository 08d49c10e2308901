"""`plasma cluster shutdown` and `start`."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click
from click.core import ParameterSource

from plasmacloud.cli.cluster.maintenance import CONFIG, own_machine
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm_at_terminal
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.settings import duration_option

if TYPE_CHECKING:
    from plasmacloud.operations.maintenance.shutdown import ClusterPower

T = TypeVar("T")


@click.command(
    epilog=examples("plasma cluster shutdown", "plasma cluster shutdown --yes --force    # for a UPS script")
)
@duration_option(
    "--guest-timeout",
    default="5m",
    help="How long to wait for each group of guests to shut down. A longer stop timeout of a VM extends the default.",
)
@click.option("--force", is_flag=True, help="Power off guests that take longer, and ignore machines that are down.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.", allow_from_autoenv=False)
@CONFIG
def shutdown(guest_timeout: float, force: bool, yes: bool, config: Path) -> None:
    """Shut down the whole cluster: guests in reverse start order, then services, storage and the store.

    Run it on any machine. Afterwards you can power off the machines in any order. `plasma cluster start` brings back
    the VMs that were running.

    Exit codes: 3, nothing was done; 9, partly done, so repeat the command or run `plasma cluster start`.
    """
    confirm_at_terminal("Stop all VMs and services on all machines?", yes=yes)
    is_default = click.get_current_context().get_parameter_source("guest_timeout") is ParameterSource.DEFAULT
    _run(config, lambda power: power.shut_down(guest_timeout_s=guest_timeout, force=force, vm_timeouts=is_default))
    click.echo("The cluster is shut down, and its machines may be powered off. Start it with: plasma cluster start")


@click.command(epilog=examples("plasma cluster start"))
@duration_option("--within", default="5m", help="How long to wait for the machines, and for each group of VMs.")
@CONFIG
def start(within: float, config: Path) -> None:
    """Start the cluster after `plasma cluster shutdown`: the store, storage and services, then the VMs in order.

    Power on all machines first, and run it on any of them.
    """
    started = _run(config, lambda power: power.start(within))
    click.echo(f"The cluster is running; started {', '.join(started) or 'no VMs'}.")


def _run(config: Path, work: "Callable[[ClusterPower], Awaitable[T]]") -> T:
    from plasmacloud.cli.cluster.startup import connect
    from plasmacloud.operations.maintenance.shutdown import ClusterPower

    machine = own_machine(config)

    async def main() -> T:
        async with connect(machine) as client:
            return await work(ClusterPower(machine, client, errors.say))

    try:
        return asyncio.run(main())
    except KeyboardInterrupt:
        errors.say("interrupted: finish with `plasma cluster shutdown` or `plasma cluster start`")
        raise
