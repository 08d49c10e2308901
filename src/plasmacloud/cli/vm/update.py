"""`plasma vm set`: change the configuration of a VM."""

from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, Size, cluster_command
from plasmacloud.cli.vm.listing import MIB
from plasmacloud.cli.vm.network_option import NETWORK_HELP, NetworkName
from plasmacloud.cli.vm.options import AFTER_HELP, HARDWARE_HELP, PRIORITY, PRIORITY_HELP, SCREEN_HELP, SPREAD_HELP
from plasmacloud.cli.vm.progress import warn_of_risk

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.vmc.model.records import VmSpec


@click.command(
    epilog=examples(
        "plasma vm set web1 --memory 4GiB --cpus 4 && plasma vm restart web1",
        "plasma vm set db1 --priority 50",
        "plasma vm set web1 --after db1 --after cache1",
        "plasma vm set web1 --no-after --spread ''",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.option("--cpus", type=click.IntRange(1, 1024), help="Number of vCPUs.")
@click.option("--memory", type=Size(), metavar="SIZE", help="Memory.")
@click.option("--priority", type=PRIORITY, help=PRIORITY_HELP)
@click.option("--after", multiple=True, metavar="NAME", shell_complete=completion.vms, help=AFTER_HELP)
@click.option("--no-after", is_flag=True, help="Remove all start dependencies.")
@click.option("--spread", metavar="WORD", help=SPREAD_HELP)
@click.option("--network", type=NetworkName(), metavar="NAME", help=NETWORK_HELP)
@click.option("--screen/--no-screen", default=None, help=SCREEN_HELP)
@click.option("--hardware", type=int, metavar="VERSION", help=HARDWARE_HELP)
@cluster_command
def set_vm(
    settings: Settings,
    name: str,
    cpus: int | None,
    memory: int | None,
    priority: int | None,
    after: tuple[str, ...],
    no_after: bool,
    spread: str | None,
    network: str | None,
    screen: bool | None,
    hardware: int | None,
) -> None:
    """Change a VM's configuration. Omitted options are unchanged.

    For a running VM, a new size, network, screen or hardware version takes effect at the next start, for example after
    `plasma vm restart`.
    """
    from plasmacloud.vmc.service import vms

    if memory is not None and memory < MIB:
        raise click.UsageError("--memory must be at least 1MiB")
    if after and no_after:
        raise click.UsageError("--after and --no-after cannot be used together")
    at_start = cpus or memory or network or screen is not None or hardware is not None
    if not any((at_start, priority is not None, after, no_after, spread is not None)):
        raise click.UsageError("nothing to change; pass an option such as --memory 4GiB")
    wanted_after = after if after or no_after else None

    async def change(client: "Client") -> "VmSpec":
        changed = await vms.change(
            client,
            name,
            cpus=cpus,
            memory_mib=None if memory is None else -(-memory // MIB),
            priority=priority,
            after=wanted_after,
            spread=spread,
            network=network,
            screen=screen,
            hardware=hardware,
        )
        if changed.running and (cpus or memory):
            warn_of_risk(await vms.read_inventory(client))
        return changed

    spec = settings.run(change)
    if settings.output != "table":
        from plasmacloud.vmc.model.network_names import requested_network

        emit(
            {
                "name": name,
                "cpus": spec.cpus,
                "memory_mib": spec.memory_mib,
                "priority": spec.priority,
                "after": list(spec.after),
                "spread": spec.spread,
                "network": requested_network(spec),
                "screen": spec.screen,
                "hardware": spec.hardware,
            },
            settings.output,
        )
        return
    later = " (size, network, screen and hardware take effect at the next start)" if spec.running and at_start else ""
    click.echo(f"{name}: changed{later}")
