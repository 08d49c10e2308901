"""The `plasma s3 bucket` commands for a second site: replication status, comparison, promotion and failback."""

import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, readable, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.s3.ceph import not_for_ceph
from plasmacloud.cli.s3.store import as_task, on_metadata

if TYPE_CHECKING:
    from plasmacloud.lightningstor.metadata.catalog import Catalog

T = TypeVar("T")
_PROGRESS_INTERVAL_S = 3.0
_NAMES = click.argument("names", nargs=-1, required=True, metavar="NAME...")
_YES = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
_LIMIT = click.option(
    "--limit", type=click.IntRange(1), default=100, show_default=True, metavar="N", help="List at most N keys."
)


@click.command(epilog=examples("plasma s3 bucket replication", "plasma s3 bucket replication photos"))
@click.argument("name", required=False)
@_LIMIT
@cluster_command
def replication(settings: Settings, name: str | None, limit: int) -> None:
    """Show the role, lag and refused objects of replicated buckets.

    The lag is the age of the oldest change that the destination may lack. At the destination, this shows up to
    which time the source's changes have arrived. The exit code is 1 if there is a problem.
    """
    from plasmacloud.control.silence import RESUME_COMMAND, is_silent

    rows = _on_catalog(settings, lambda catalog: _read_statuses(catalog, name, limit))
    if settings.run(is_silent):
        rows = [row | {"problem": f"replication is paused after a restore; see `{RESUME_COMMAND}`"} for row in rows]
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
@click.option("--metadata", is_flag=True, help="Also compare metadata and tags, with a request for each object.")
@click.option("--repair", is_flag=True, help="Send missing and different objects again. Nothing is deleted.")
@click.option("--overwrite", is_flag=True, help="With --repair, also replace objects that are newer at the other site.")
@_LIMIT
@cluster_command
def compare(settings: Settings, name: str, *, metadata: bool, repair: bool, overwrite: bool, limit: int) -> None:
    """Compare a bucket with its replication destination.

    The keys, sizes and ETags of the current objects are compared. The exit code is 0 only if all are equal.
    """
    import msgspec

    from plasmacloud.lightningstor.sites import administration, comparison
    from plasmacloud.lightningstor.sites.outbox import Cause

    if overwrite and not repair:
        raise click.UsageError("--overwrite needs --repair")
    cause = Cause.OVERWRITE if overwrite else Cause.BACKFILL if repair else None

    async def work(catalog: "Catalog") -> comparison.Comparison:
        remote = administration.destination_of(bucket := await catalog.bucket(name))
        if repair and not bucket.site.is_writable:
            raise ConfigError(f"s3://{name} is read-only at this site", hint="run --repair at the other site")
        return await comparison.compare(
            catalog, name, remote, _progress_printer(name), metadata=metadata, repair=cause, limit=limit
        )

    result = _on_catalog(settings, work)
    if settings.output != "table":
        emit({"bucket": name, "equal": result.equal} | msgspec.to_builtins(result), settings.output)
    else:
        if result.differences:
            table(["KEY", "AT THE DESTINATION"], result.differences.items())
        counts = ", ".join(f"{count} {outcome}" for outcome, count in result.counts.items() if count) or "no objects"
        click.echo(f"s3://{name} {'equals' if result.equal else 'differs from'} its destination: {counts}")
        if repair:
            click.echo(f"{result.queued} queued for repair; see `plasma s3 bucket replication {name}`")
    if not result.equal:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma s3 bucket promote photos logs --yes"))
@_NAMES
@_YES
@cluster_command
def promote(settings: Settings, names: tuple[str, ...], *, yes: bool) -> None:
    """Let this site take over buckets from the site that replicates to it.

    The other site need not be reachable. It can no longer overwrite what clients write here, and it becomes read-only
    as soon as it reaches this site.
    """
    from plasmacloud.lightningstor.sites import administration
    from plasmacloud.lightningstor.sites.status import read_receipt

    async def show_receipts(catalog: "Catalog") -> None:
        for name in names:
            receipt = await read_receipt(catalog.client, await catalog.bucket(name))
            say(f"s3://{name}: {receipt.describe() if receipt else 'no source has reported how current it is'}")

    if settings.output == "table":
        _on_catalog(settings, show_receipts)
    if not yes:
        confirm(f"Take over {', '.join(names)}, and make the other site read-only?")
    _change_roles(settings, names, administration.promote, "is promoted; send clients to this site")


@click.command(epilog=examples("plasma s3 bucket demote photos --yes"))
@_NAMES
@_YES
@cluster_command
def demote(settings: Settings, names: tuple[str, ...], *, yes: bool) -> None:
    """Make buckets standbys, which only replication can change."""
    from plasmacloud.lightningstor.sites import administration

    if not yes:
        confirm(f"Make {', '.join(names)} read-only at this site?")
    _change_roles(settings, names, administration.demote, "is read-only for clients at this site")


@click.command(epilog=examples("plasma s3 bucket failback photos"))
@_NAMES
@click.option("--force", is_flag=True, help="Proceed although SSE-C objects cannot be replicated.")
@click.option(
    "--within",
    "within_s",
    type=Duration(),
    default="24h",
    show_default=True,
    metavar="TIME",
    help="How long the other site may take to catch up.",
)
@cluster_command
def failback(settings: Settings, names: tuple[str, ...], *, force: bool, within_s: float) -> None:
    """Hand promoted buckets back to the first site.

    Run this at the promoted site, once each site replicates to the other. It compares the sites, pauses writes, sends
    the last changes and hands over. After an error or Ctrl-C before the handover, this site accepts writes again.
    """
    from plasmacloud.lightningstor.sites.failback import Failback

    async def fail_back(catalog: "Catalog", name: str) -> None:
        attempt = Failback(catalog, await catalog.bucket(name), _progress_printer(name), within_s=within_s, force=force)
        await attempt.run()
        for warning in attempt.warnings:
            say(f"warning: s3://{name}: {warning}", color="yellow")

    _change_roles(settings, names, fail_back, "is a standby here; send clients to the other site")


def _on_catalog(settings: Settings, work: "Callable[[Catalog], Awaitable[T]]", *, changes: str = "") -> T:
    """Run ``work``. A command that ``changes`` buckets is recorded as their task."""
    from plasmacloud.lightningstor.metadata.catalog import Catalog
    from plasmacloud.lightningstor.records import OPERATOR

    command = str(click.get_current_context().info_name)
    not_for_ceph(f"`{command}`", "Ceph's multisite zones")
    if changes:
        return as_task(settings, command, changes, lambda client, _task: work(Catalog(client, OPERATOR)))
    return on_metadata(settings, lambda client: work(Catalog(client, OPERATOR)))


def _change_roles(
    settings: Settings, names: tuple[str, ...], change: "Callable[[Catalog, str], Awaitable[None]]", outcome: str
) -> None:
    async def work(catalog: "Catalog") -> list[dict[str, str]]:
        for bucket in [await catalog.bucket(name) for name in names]:  # A misspelled name changes nothing.
            await change(catalog, bucket.name)
            if settings.output == "table":
                click.echo(f"s3://{bucket.name} {outcome}")
        return [{"bucket": name, "role": (await catalog.bucket(name)).site.role.value} for name in names]

    rows = _on_catalog(settings, work, changes=",".join(names))
    if settings.output != "table":
        emit(rows, settings.output)


async def _read_statuses(catalog: "Catalog", name: str | None, limit: int) -> list[dict[str, Any]]:
    import msgspec

    from plasmacloud.lightningstor.operations import read_layout
    from plasmacloud.lightningstor.records import HOLDS, refusal_key
    from plasmacloud.lightningstor.sites.outbox import decode_refusal
    from plasmacloud.lightningstor.sites.status import is_replicated, read_receipt, read_status

    layout, rows = await read_layout(catalog.client), []
    stopped = HOLDS.get(layout.catalog.hold) if layout.servers else "no S3 server is running"
    for bucket in await catalog.buckets() if name is None else [await catalog.bucket(name)]:
        receipt = await read_receipt(catalog.client, bucket)
        takes_part = is_replicated(bucket) or receipt is not None
        if not takes_part and name is None:
            continue
        row = msgspec.to_builtins(await read_status(catalog.client, bucket)) | {"refusals": [], "received": None}
        row["problem"] = (stopped or row["problem"]) if takes_part else "it is not replicated from this site"
        if receipt is not None:
            row["received"] = {
                "complete_ms": receipt.complete_ms,
                "refused": receipt.refused,
                "summary": receipt.describe(),
            }
        async for record in catalog.client.scan(prefix := refusal_key(bucket.name), prefix=True, page=100):
            refusal = decode_refusal(record.value)
            details = {field: getattr(refusal, field) for field in ("code", "message", "since_ms", "retried")}
            row["refusals"].append({"key": record.key.removeprefix(prefix).decode()} | details)
            if len(row["refusals"]) == limit:
                break
        rows.append(row)
    return rows


def _print_statuses(rows: list[dict[str, Any]]) -> None:
    table(
        ["BUCKET", "ROLE", "DESTINATION", "PENDING", "REFUSED", "LAG"],
        (
            [
                *(row["bucket"], row["role"], row["destination"] or "-", row["pending"], row["refused"]),
                _describe_lag(row),
            ]
            for row in rows
        ),
    )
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


def _describe_lag(row: dict[str, Any]) -> str:
    if row["pending"]:
        return format_duration(row["lag_s"]) + (", scanning" if row["scanning"] else "")
    if row["blocked"] or row["destination"] is None:
        return "unknown"
    return "scanning" if row["scanning"] else "0s"


def _progress_printer(name: str) -> Callable[[str], None]:
    printed_s = time.monotonic()

    def print_progress(text: str) -> None:
        nonlocal printed_s
        if time.monotonic() - printed_s >= _PROGRESS_INTERVAL_S:
            say(f"s3://{name}: {text}")
            printed_s = time.monotonic()

    return print_progress
