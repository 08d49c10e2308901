"""`plasma backup copy`: keep a second copy of a destination."""

import asyncio
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.throttling import throttled
from plasmacloud.base.units import counted, format_size
from plasmacloud.cli.backup.options import print_progress
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm_at_terminal, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.common.settings import Settings, Size, cluster_command, duration_option

_COUNT = click.IntRange(min=0)


@click.command(
    epilog=examples(
        "plasma backup copy /mnt/nas/plasma /srv/vault --bandwidth 20MiB",
        "plasma backup copy s3://offsite/plasma /srv/vault --from-s3-credentials read-only.ini --keep-for 90d",
    )
)
@click.argument("origin", metavar="FROM")
@click.argument("target", metavar="TO")
@duration_option("--keep-for", "keep_for_s", default=None, help="Keep every copy for this long.  [default: 30d]")
@option("--keep-weekly", "weekly", type=_COUNT, help="Also keep the first copy of this many weeks.  [default: 0]")
@option("--keep-monthly", "monthly", type=_COUNT, help="Also keep the first copy of this many months.  [default: 12]")
@option("--bandwidth", type=Size(), metavar="SIZE", help="The most bytes per second.")
@option("--repair", is_flag=True, help="Fetch the chunks again that `plasma backup verify TO` has found damaged.")
@option("--from-s3-credentials", type=FILE, help="S3 endpoint and keys of FROM.  [default: the `aws` CLI's settings]")
@option("--to-s3-credentials", type=FILE, help="S3 endpoint and keys of TO.  [default: the `aws` CLI's settings]")
@yes_option
@cluster_command
def copy(
    settings: Settings,
    origin: str,
    target: str,
    from_s3_credentials: Path | None,
    to_s3_credentials: Path | None,
    **given: Any,
) -> int:
    """Copy the new verified backups in FROM to TO, and delete the expired copies. No key or cluster is needed.

    FROM is only read, and nothing in it can delete or change what TO already has. TO remembers the --keep options.
    Repeat the command to continue after an interruption.

    Exit code 7 means that a backup was not copied.
    """
    from msgspec.structs import replace

    from plasmacloud.backup.destinations import open_destination
    from plasmacloud.backup.management.copy_retention import CopyRetention, read_copy_retention
    from plasmacloud.backup.management.copying import copy_backups, open_cluster_backups

    home = asyncio.run(open_cluster_backups(origin, from_s3_credentials))
    stored = asyncio.run(read_copy_retention(top := open_destination(target, to_s3_credentials)))
    changes = {rule: given[rule] for rule in CopyRetention.__struct_fields__ if given[rule] is not None}
    rules = replace(stored or CopyRetention(), **changes)
    if stored is not None and rules.keeps_less_than(stored):
        confirm_at_terminal(f"This shorter retention may delete backups in {top}. Continue?", yes=given["yes"])
    progress = throttled(print_progress)
    result = asyncio.run(
        copy_backups(home, top, rules, bytes_per_s=given["bandwidth"] or 0, repair=given["repair"], progress=progress)
    )
    for problem in result.problems:
        errors.say(safe(problem), color="red")
    text = f"copied {counted(result.copied, 'backup')} ({format_size(result.read_bytes)}); {result.expired} expired"
    if result.unverified:
        text += f"; left out {result.unverified} without a successful test restore"
    print_result(result, settings.output, text)
    return ExitCode.STORAGE if result.problems else ExitCode.OK
