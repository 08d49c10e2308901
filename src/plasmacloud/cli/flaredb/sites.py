"""`plasma flaredb tenant replication | compare | promote | switchover`: operate a second site."""

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, format_time, print_result, printable, table
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.identity.api_paths import at

_match = option("--match", multiple=True, metavar="SELECTOR", help="Compare only the series that match.")
_token_file = option("--token-file", type=FILE, help="Without --api: file with this site's bearer token.")


@click.command(epilog=examples("plasma flaredb tenant replication shop"))
@click.argument("name")
@option("--clear-refused", is_flag=True, help="Forget the refused samples, so that status stops reporting them.")
@cloud_command
def replication(settings: CloudSettings, name: str, *, clear_refused: bool) -> None:
    """Show a tenant's role, forwarding lag and refused samples.

    The exit code is 1 if forwarding is failing or five minutes behind, the tenant is fenced, or samples were refused.
    """
    from plasmacloud.flaredb.sites.status import ReplicationStatus

    if clear_refused:
        settings.call("DELETE", at("flaredb", "tenants", name, "refusals"), object, repeatable=True)
    status = settings.call("GET", at("flaredb", "tenants", name, "replication"), ReplicationStatus)
    if settings.output != "table":
        emit(status, settings.output)
    else:
        lag = "-" if status.lag_s is None else f"{status.lag_s:.1f} s"
        backfill = format_time(status.backfill_ms and status.backfill_ms / 1000)
        row = [name, status.role, status.epoch, status.destination or "-", lag, backfill]
        table(["TENANT", "ROLE", "EPOCH", "DESTINATION", "LAG", "BACKFILL AT"], [row])
        if status.error:
            click.echo(f"Forwarding is failing: {printable(status.error.encode())}")
        for each in status.refusals:
            click.echo(
                f"Refused {'' if each.exact else 'up to '}{each.samples} samples between {_time(each.first_ms)} and "
                f"{_time(each.last_ms)}: {printable(each.reason.encode())}"
            )
    if status.error or status.problems():
        raise click.exceptions.Exit(ExitCode.FAILED)


def _parse_time(_context: click.Context, _parameter: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        moment = datetime.fromtimestamp(int(text), UTC) if text.isdecimal() else datetime.fromisoformat(text)
    except (ValueError, OverflowError, OSError):
        raise click.BadParameter("use a time such as 2026-01-31T12:00Z, or Unix seconds") from None
    return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))


@click.command(
    epilog=examples(
        "plasma flaredb tenant compare shop", "plasma flaredb tenant compare shop --start 2026-01-31T12:00Z"
    )
)
@click.argument("name")
@_match
@option("--start", metavar="TIME", callback=_parse_time, help="Compare from this time.  [default: the retention]")
@option("--end", metavar="TIME", callback=_parse_time, help="Compare up to this time.  [default: now]")
@_token_file
@cloud_command
def compare(settings: CloudSettings, name: str, **given: Any) -> None:
    """Compare a tenant with its destination.

    The destination must be FlareDB or Prometheus. Every sample is compared, and differences are checked again once the
    samples in transit have arrived. The exit code is 0 only if none remain.
    """
    result = _follow(settings, name, "compare", **given)
    lines = [f"The sites {'are equal' if result['equal'] else 'differ'}: compared {result['samples']} samples"]
    for kind, label in {"missing": "Only here", "different": "Different values", "extra": "Only there"}.items():
        if (each := result[kind])["samples"]:
            period = f"between {_time(each['first_ms'])} and {_time(each['last_ms'])}"
            lines.append(f"{label}: {each['samples']} samples {period}")
            lines += (f"  {printable(series.encode())}" for series in each["series"])
    print_result(result, settings.output, "\n".join(lines))
    if not result["equal"]:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma flaredb tenant promote shop"))
@click.argument("name")
@click.confirmation_option(
    prompt="The tenant will refuse everything that other sites forward to it. Continue?",
    help="Do not ask for confirmation.",
)
@cloud_command
def promote(settings: CloudSettings, name: str) -> None:
    """Make this site the primary of a tenant.

    Use this when the other site is lost. That site is fenced: if it returns, it cannot overwrite anything here.
    """
    settings.follow(at("flaredb", "tenants", name, "promote"), None)
    click.echo(f"this site is the primary of tenant {name}; point its clients here")


@click.command(
    epilog=examples("plasma flaredb tenant switchover shop", "plasma flaredb tenant switchover shop --keep-extra")
)
@click.argument("name")
@option("--keep-extra", is_flag=True, help="Accept samples that only the other site has, and copy them here.")
@option("--stopped", multiple=True, metavar="SERVER", help="Confirm that an offline metrics server does not run.")
@duration_option(
    "--within",
    "wait_s",
    default="10m",
    help="How long to wait for the other site to catch up.",
)
@_match
@_token_file
@cloud_command
def switchover(settings: CloudSettings, name: str, stopped: tuple[str, ...], **given: Any) -> None:
    """Hand a tenant back to the other site.

    Run this at the promoted site, once each site forwards the tenant to the other. The command compares the sites,
    pauses writes, sends the last samples and makes this site the standby. If it is interrupted, run it again.
    """
    given |= {"stopped": stopped} if stopped else {}  # An older API server refuses the field.
    url = _follow(settings, name, "failback", **given)["url"]
    click.echo(f"this site is the standby of tenant {name}; point its clients at {url}")


def _follow(settings: CloudSettings, name: str, verb: str, token_file: Path | None, **body: Any) -> Any:
    def show(text: str) -> None:
        if sys.stderr.isatty():
            click.echo(f"\r{text:60}\r", nl=False, err=True)

    try:
        return settings.follow(at("flaredb", "tenants", name, verb), body, show, token_file)
    finally:
        show("")


def _time(at_ms: int | None) -> str:
    return "-" if at_ms is None else f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
