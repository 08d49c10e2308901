"""`plasma pool resync-rate`: how fast the storage servers of a cluster copy disks."""

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Size


@click.command("resync-rate", epilog=examples("plasma pool resync-rate 500MiB", "plasma pool resync-rate --reset"))
@click.argument("rate", type=Size(), required=False)
@click.option("--reset", is_flag=True, help="Let each server use its own resync-rate again.")
@cloud_command
def resync_rate_command(settings: CloudSettings, rate: int | None, reset: bool) -> None:
    """Show or set how much each storage server copies per second.

    RATE limits resyncs, rebuilds and moves in all built-in pools, including those in progress. 0 removes the limit.
    By default, a server in a cluster uses half of its link's speed, and at least 100MiB. At any rate, a copy rests
    for half of the time while guests are busy.
    """
    from plasmacloud.vmc.model.resync_rate import ResyncRate

    if reset and rate is not None:
        raise click.UsageError("pass either RATE or --reset")
    change = {"bytes_per_s": rate} if reset or rate is not None else None
    stored = settings.call("PATCH" if change else "GET", "/v1/cluster/resync-rate", ResyncRate, change)
    limit = f"at most {format_size(stored.bytes_per_s)}/s" if stored.bytes_per_s else "without a limit"
    text = "uses its own resync-rate" if stored.bytes_per_s is None else f"copies {limit}"
    print_result(stored, settings.output, f"each storage server {text}")
