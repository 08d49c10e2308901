"""`plasma cluster migration`: the bandwidth limit of live migrations."""

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, Size, cluster_command
from plasmacloud.vmc.model.migration_settings import read_bandwidth, write_bandwidth


@click.group(epilog=examples("plasma cluster migration show", "plasma cluster migration set --bandwidth 80MiB"))
def migration() -> None:
    """Limit the bandwidth of live migrations."""


@migration.command(epilog=examples("plasma cluster migration show -o json"))
@cluster_command
def show(settings: Settings) -> None:
    """Show the bandwidth limit."""
    _print(settings, settings.run(read_bandwidth))


@migration.command("set", epilog=examples("plasma cluster migration set --bandwidth 80MiB"))
@click.option("--bandwidth", type=Size(), required=True, help="Bytes per second, at least 20MiB. 0 removes the limit.")
@cluster_command
def set_bandwidth(settings: Settings, bandwidth: int) -> None:
    """Set the bandwidth limit of each migration, including those in progress."""
    settings.run(lambda client: write_bandwidth(client, bandwidth))
    _print(settings, bandwidth)


def _print(settings: Settings, bandwidth: int) -> None:
    if settings.output == "table":
        click.echo(f"bandwidth  {f'{format_size(bandwidth)}/s for each migration' if bandwidth else 'unlimited'}")
    else:
        emit({"bandwidth_bytes_per_s": bandwidth or None}, settings.output)
