"""`plasma cluster migration`: the settings of live migration."""

import click
from msgspec.structs import replace

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Size
from plasmacloud.vmc.model.migration_settings import AutoRepair, HostStop


@click.group(
    cls=LazyGroup, epilog=examples("plasma cluster migration show", "plasma cluster migration set --bandwidth 80MiB")
)
def migration() -> None:
    """Show and change the settings of live migration."""


@migration.command(epilog=examples("plasma cluster migration show -o json"))
@cloud_command
def show(settings: CloudSettings) -> None:
    """Show the bandwidth limit, and when VMs migrate without a request."""
    _request(settings)


@migration.command(
    "set",
    epilog=examples(
        "plasma cluster migration set --bandwidth 80MiB", "plasma cluster migration set --auto-repair rules"
    ),
)
@click.option(
    "--bandwidth", type=Size(), help="Bytes per second for each migration, at least 20MiB. 0 removes the limit."
)
@click.option(
    "--on-host-stop",
    type=click.Choice([policy.value for policy in HostStop]),
    help="When a host stops or reboots: migrate its guests live and return them afterwards, or shut them down and "
    "start them on other hosts. A cluster begins with migrate.",
)
@click.option(
    "--auto-repair",
    type=click.Choice([mode.value for mode in AutoRepair]),
    help="Migrate VMs automatically. rules restores failover capacity, anti-affinity groups, and required and "
    "preferred hosts; full also evens out the load, and gives a new storage server its share of the disks. "
    "A cluster begins with full.",
)
@cloud_command
def change(
    settings: CloudSettings, bandwidth: int | None, on_host_stop: str | None, auto_repair: str | None = None
) -> None:
    """Change the settings. They also apply to migrations and stops in progress."""
    if bandwidth is None and on_host_stop is None and auto_repair is None:
        raise click.UsageError("pass --bandwidth, --on-host-stop or --auto-repair")
    _request(settings, bandwidth_bytes_per_s=bandwidth, on_host_stop=on_host_stop, auto_repair=auto_repair)


def _request(settings: CloudSettings, **change: object) -> None:
    """Make the change, if there is any, and print the settings."""
    from plasmacloud.operations.api.cluster_routes import MigrationPolicy

    policy = settings.call("PATCH" if change else "GET", "/v1/cluster/migration", MigrationPolicy, change or None)
    bandwidth = policy.bandwidth_bytes_per_s
    if settings.output == "table":
        click.echo(f"bandwidth  {f'{format_size(bandwidth)}/s for each migration' if bandwidth else 'unlimited'}")
        click.echo(f"host stop  {policy.on_host_stop}")
        click.echo(f"repair     {policy.auto_repair}")
    else:
        emit(replace(policy, bandwidth_bytes_per_s=bandwidth or None), settings.output)
