"""`plasma backup catalog`: the sources that have backups, in the cluster's catalogue or in one place."""

import asyncio
import time
from pathlib import Path

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.backup.options import CREDENTIALS, open_place, route_of
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, format_time, print_listing, safe
from plasmacloud.identity.api_paths import at


@click.command(
    epilog=examples(
        "plasma backup catalog", "plasma backup catalog cluster://default", "plasma backup catalog /mnt/nas/plasma"
    )
)
@click.argument("place", required=False)
@CREDENTIALS
@cloud_command
def catalog(settings: CloudSettings, place: str | None, s3_credentials: Path | None) -> None:
    """List the sources that have backups at the cluster's destinations, including deleted VMs.

    With a PLACE, read the sources, their space and their locks from its files, which needs no cluster and no key.
    `plasma vm backup list` shows the backups of one VM.
    """
    from plasmacloud.backup.catalog.administration import CatalogSource
    from plasmacloud.cli.common.cloud.transport import COPY_S

    if place is not None:
        _print_contents(settings, place, s3_credentials)
        return
    print_listing(
        settings.call("GET", at("backup-catalog"), list[CatalogSource], within_s=COPY_S, on_server=True),
        settings.output,
        {
            "SOURCE": lambda each: safe(each.source) + (" (deleted)" if each.deleted else ""),
            "BACKUPS": lambda each: each.backups,
            "NEWEST": lambda each: format_time(each.newest_ns / 1e9),
            "DESTINATIONS": lambda each: safe(", ".join(each.destinations)),
            "IDENTITY": lambda each: safe(each.identity),
        },
    )


def _print_contents(settings: CloudSettings, place: str, s3_credentials: Path | None) -> None:
    from plasmacloud.backup.management.contents import Contents, StoredSource, read_contents
    from plasmacloud.cli.common.cloud.transport import COPY_S

    def lock(source: StoredSource) -> str:
        is_locked = source.locked_until_ns > time.time_ns()
        return safe(f"{format_time(source.locked_until_ns / 1e9)} ({source.lock_mode})") if is_locked else ""

    if route := route_of(place, "contents"):
        contents = settings.call("GET", route, Contents, within_s=COPY_S)
    else:
        contents = asyncio.run(read_contents(open_place(None, place, s3_credentials)))
    if settings.output != "table":
        emit(contents, settings.output)
        return
    print_listing(
        contents.sources,
        settings.output,
        {
            "SOURCE": lambda each: safe(each.source),
            "BACKUPS": lambda each: each.backups,
            "NEWEST": lambda each: format_time(each.newest_ns / 1e9),
            "SPACE": lambda each: None if each.used_bytes is None else format_size(each.used_bytes),
            "LOCKED UNTIL": lock,
            "IDENTITY": lambda each: safe(each.identity),
        },
        empty=f"there are no backups in {place}",
    )
    free = "" if contents.free_bytes is None else f", {format_size(contents.free_bytes)} free"
    click.echo(f"{format_size(contents.used_bytes)} used{free}")
