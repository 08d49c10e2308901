"""`plasma cluster migration`: the settings of live migration."""

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, Size, cluster_command
from plasmacloud.client import Client
from plasmacloud.vmc.model.migration_settings import (
    AutoRepair,
    HostStop,
    read_auto_repair,
    read_bandwidth,
    read_host_stop,
    write_auto_repair,
    write_bandwidth,
    write_host_stop,
)


@click.group(epilog=examples("plasma cluster migration show", "plasma cluster migration set --bandwidth 80MiB"))
def migration() -> None:
    """Show and change the settings of live migration."""


@migration.command(epilog=examples("plasma cluster migration show -o json"))
@cluster_command
def show(settings: Settings) -> None:
    """Show the bandwidth limit, and when VMs migrate without a request."""
    _print(settings, *settings.run(_read))


@migration.command(
    "set",
    epilog=examples(
        "plasma cluster migration set --bandwidth 80MiB", "plasma cluster migration set --on-host-stop migrate"
    ),
)
@click.option(
    "--bandwidth", type=Size(), help="Bytes per second for each migration, at least 20MiB. 0 removes the limit."
)
@click.option(
    "--on-host-stop",
    type=click.Choice([policy.value for policy in HostStop]),
    help="When a host stops or reboots: migrate its guests live and return them afterwards, or shut them down and "
    "start them on other hosts.",
)
@click.option(
    "--auto-repair",
    type=click.Choice([mode.value for mode in AutoRepair]),
    help="Migrate VMs automatically. rules restores failover capacity, anti-affinity groups, and required and "
    "preferred hosts; full also evens out the load, and gives a new storage server its share of the disks.",
)
@cluster_command
def change(settings: Settings, bandwidth: int | None, on_host_stop: str | None, auto_repair: str | None = None) -> None:
    """Change the settings. They also apply to migrations and stops in progress."""
    if bandwidth is None and on_host_stop is None and auto_repair is None:
        raise click.UsageError("pass --bandwidth, --on-host-stop or --auto-repair")

    async def write(client: Client) -> tuple[int, HostStop, AutoRepair]:
        if bandwidth is not None:
            await write_bandwidth(client, bandwidth)
        if on_host_stop is not None:
            await write_host_stop(client, HostStop(on_host_stop))
        if auto_repair is not None:
            await write_auto_repair(client, AutoRepair(auto_repair))
        return await _read(client)

    _print(settings, *settings.run(write))


async def _read(client: Client) -> tuple[int, HostStop, AutoRepair]:
    return await read_bandwidth(client), await read_host_stop(client), await read_auto_repair(client)


def _print(settings: Settings, bandwidth: int, policy: HostStop, repair: AutoRepair) -> None:
    if settings.output == "table":
        click.echo(f"bandwidth  {f'{format_size(bandwidth)}/s for each migration' if bandwidth else 'unlimited'}")
        click.echo(f"host stop  {policy}")
        click.echo(f"repair     {repair}")
    else:
        emit(
            {"bandwidth_bytes_per_s": bandwidth or None, "on_host_stop": policy.value, "auto_repair": repair.value},
            settings.output,
        )
