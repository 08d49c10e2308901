"""The `plasma s3 bucket` commands for a second site: replication status, comparison, promotion and failback."""

from operator import itemgetter
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import confirm, yes_option
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, print_listing, readable, table
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.s3.ceph import not_for_ceph
from plasmacloud.common.http_api.service_reports import ReplicationRow
from plasmacloud.identity.api_paths import at

_NAMES = click.argument("names", nargs=-1, required=True, metavar="NAME...")
_LIMIT = option("--limit", type=click.IntRange(1), default=100, metavar="N", help="List at most N keys.")


@click.command(epilog=examples("plasma s3 bucket replication", "plasma s3 bucket replication photos"))
@click.argument("name", required=False)
@_LIMIT
@cloud_command
def replication(settings: CloudSettings, name: str | None, limit: int) -> None:
    """Show the role, lag and refused objects of replicated buckets.

    The lag is the age of the oldest change that the destination may lack. At the destination, this shows up to
    which time the source's changes have arrived. The exit code is 1 if there is a problem.
    """
    rows = _read_statuses(settings, name, limit)
    if settings.output != "table":
        emit(rows if name is None else rows[0], settings.output)
    elif rows:
        _print_statuses(rows)
    else:
        click.echo("no bucket is replicated from this site")
    if any(row["problem"] for row in rows):
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma s3 bucket compare photos", "plasma s3 bucket compare photos --repair"))
@click.argument("name")
@option("--metadata", is_flag=True, help="Also compare metadata and tags, with a request for each object.")
@option("--repair", is_flag=True, help="Send missing and different objects again. Nothing is deleted.")
@option("--overwrite", is_flag=True, help="With --repair, also replace objects that are newer at the other site.")
@_LIMIT
@cloud_command
def compare(settings: CloudSettings, name: str, **given: Any) -> None:
    """Compare a bucket with its replication destination.

    The keys, sizes and ETags of the current objects are compared. The exit code is 0 only if all are equal.
    """
    if given["overwrite"] and not given["repair"]:
        raise click.UsageError("--overwrite needs --repair")
    _refuse_ceph()
    result = settings.follow(at("s3", "buckets", name, "compare"), given)
    if settings.output != "table":
        emit(result, settings.output)
    else:
        if result["differences"]:
            table(["KEY", "AT THE DESTINATION"], result["differences"].items())
        counts = ", ".join(f"{count} {outcome}" for outcome, count in result["counts"].items() if count) or "no objects"
        click.echo(f"s3://{name} {'equals' if result['equal'] else 'differs from'} its destination: {counts}")
        if given["repair"]:
            click.echo(f"{result['queued']} queued for repair; see `plasma s3 bucket replication {name}`")
    if not result["equal"]:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma s3 bucket promote photos logs --yes"))
@_NAMES
@option("--keep-deleted", is_flag=True, help="Promote a backup, although the objects that its source deleted return.")
@yes_option
@cloud_command
def promote(settings: CloudSettings, names: tuple[str, ...], *, keep_deleted: bool, yes: bool) -> None:
    """Let this site take over buckets from the site that replicates to it.

    The other site need not be reachable. It can no longer overwrite what clients write here, and it becomes read-only
    as soon as it reaches this site.
    """
    for name in names if settings.output == "table" else ():
        received = _read_statuses(settings, name)[0]["received"]
        say(f"s3://{name}: {received['summary'] if received else 'no source has reported how current it is'}")
    if not yes:
        confirm(f"Take over {', '.join(names)}, and make the other site read-only?")
    body = {"keep_deleted": True} if keep_deleted else None
    _change_roles(settings, names, "promote", "is promoted; send clients to this site", body)


@click.command(epilog=examples("plasma s3 bucket demote photos --yes"))
@_NAMES
@yes_option
@cloud_command
def demote(settings: CloudSettings, names: tuple[str, ...], *, yes: bool) -> None:
    """Make buckets standbys, which only replication can change."""
    if not yes:
        confirm(f"Make {', '.join(names)} read-only at this site?")
    _change_roles(settings, names, "demote", "is read-only for clients at this site")


@click.command(epilog=examples("plasma s3 bucket switchover photos"))
@_NAMES
@option("--force", is_flag=True, help="Proceed although SSE-C objects cannot be replicated.")
@duration_option("--within", "within_s", default="24h", help="How long the other site may take to catch up.")
@cloud_command
def switchover(settings: CloudSettings, names: tuple[str, ...], **given: Any) -> None:
    """Hand promoted buckets back to the first site.

    Run this at the promoted site, once each site replicates to the other. It compares the sites, pauses writes, sends
    the last changes and hands over. After an error or Ctrl-C before the handover, this site accepts writes again.
    """
    _change_roles(settings, names, "failback", "is a standby here; send clients to the other site", given)


def _refuse_ceph() -> None:
    not_for_ceph(f"`{click.get_current_context().info_name}`", "Ceph's multisite zones")


def _read_statuses(settings: CloudSettings, name: str | None, limit: int = 1) -> list[ReplicationRow]:
    _refuse_ceph()
    query = {"limit": limit} if name is None else {"limit": limit, "bucket": name}
    return settings.call("GET", "/v1/s3/replication", list[ReplicationRow], query=query)


def _change_roles(
    settings: CloudSettings, names: tuple[str, ...], verb: str, outcome: str, body: object = None
) -> None:
    for name in names:  # A misspelled name changes nothing.
        _read_statuses(settings, name)
    rows = []
    for name in names:
        rows.append(row := settings.follow(at("s3", "buckets", name, verb), body))
        for warning in row.pop("warnings", ()):
            say(f"warning: s3://{name}: {warning}", color="yellow")
        if settings.output == "table":
            click.echo(f"s3://{name} {outcome}")
    if settings.output != "table":
        emit(rows, settings.output)


def _print_statuses(rows: list[ReplicationRow]) -> None:
    columns = {name.upper(): itemgetter(name) for name in ("bucket", "role", "destination", "pending", "refused")}
    print_listing(rows, "table", {**columns, "LAG": _describe_lag})
    for row in rows:
        if row["received"]:
            click.echo(f"\ns3://{row['bucket']}: {row['received']['summary']}")
        if row["problem"]:
            click.echo(readable(f"\ns3://{row['bucket']}: {row['problem']}".encode()))
        if row["refusals"]:
            table(["KEY", "CODE", "REASON"], ([each["key"], each["code"], each["message"]] for each in row["refusals"]))
        if (more := row["refused"] - len(row["refusals"])) > 0:
            click.echo(f"{more} more; raise --limit to list them")
        if row["unchecked"]:
            say(f"warning: objects that vanish from the destination go unnoticed: {row['unchecked']}", color="yellow")


def _describe_lag(row: ReplicationRow) -> str:
    if row["pending"]:
        return format_duration(row["lag_s"]) + (", scanning" if row["scanning"] else "")
    if row["blocked"] or row["destination"] is None:
        return "unknown"
    return "scanning" if row["scanning"] else "0s"
