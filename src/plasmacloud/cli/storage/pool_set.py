"""`plasma pool set`: change the settings that all servers of a pool share."""

import click

from plasmacloud.cli.common import confirmation
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.identity.api_paths import at


@click.command("set", epilog=examples("plasma pool set default --replicas 3"))
@click.argument("name")
@click.option("--replicas", type=click.IntRange(1, 3), help="Replicas of each disk, unless its VM sets a number.")
@click.option(
    "--overcommit",
    type=click.FloatRange(0, min_open=True),
    metavar="FACTOR",
    help="Refuse disks whose sizes add up to more than this multiple of a server's capacity.",
)
@confirmation.yes_option
@cloud_command
def set_pool(settings: CloudSettings, name: str, yes: bool, **given: float | None) -> None:
    """Change the given settings of the built-in pool NAME.

    Existing disks follow a new number of replicas in the background. A lower number deletes replicas, and so needs
    confirmation.
    """
    from plasmacloud.vmc.model.pool_settings import SharedSettings
    from plasmacloud.vmc.model.storage_records import PoolRecord

    if not (changes := {field: value for field, value in given.items() if value is not None}):
        raise click.UsageError("nothing to change; pass --replicas or --overcommit")
    stored = confirmation.send_confirmed(
        lambda agreed: settings.call("PATCH", at("pools", name), SharedSettings, changes, query={"yes": agreed}),
        yes=yes,
    )
    pool = stored.applied_to(PoolRecord(name=name, address=""))
    print_result(stored, settings.output, f"{name}: {pool.replicas} replicas, overcommit {pool.overcommit:g}")
