"""`plasma flaredb tenant replication | compare | promote | failback`: operate a second site."""

import contextlib
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.extras import need_flaredb
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, format_time, printable, table
from plasmacloud.cli.common.server_options import FILE
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.flaredb.labels import LabelMatcher
    from plasmacloud.flaredb.remote import MetricsRemote
    from plasmacloud.flaredb.sites.comparison import Comparison
    from plasmacloud.flaredb.sites.destination import Destination
    from plasmacloud.flaredb.sites.state import Link

_FLUSH_S = 30.0
_match = click.option("--match", multiple=True, metavar="SELECTOR", help="Compare only the series that match.")
_token_file = click.option("--token-file", type=FILE, help="File with the bearer token, if this site requires one.")


@click.command(epilog=examples("plasma flaredb tenant replication shop"))
@click.argument("name")
@click.option("--clear-refused", is_flag=True, help="Forget the refused samples, so that status stops reporting them.")
@cluster_command
def replication(settings: Settings, name: str, *, clear_refused: bool) -> None:
    """Show a tenant's role, forwarding lag and refused samples.

    The exit code is 1 if forwarding is failing or five minutes behind, the tenant is fenced, or samples were refused.
    """
    import msgspec

    from plasmacloud.flaredb.sites.promotion import clear_refusals
    from plasmacloud.flaredb.sites.state import read_link
    from plasmacloud.flaredb.sites.status import replication_status

    if clear_refused:
        settings.run(lambda client: clear_refusals(client, name))
    status = replication_status(settings.run(lambda client: read_link(client, name)), time.time())
    if settings.output != "table":
        emit(msgspec.json.decode(msgspec.json.encode(status)), settings.output)
    else:
        lag = "-" if status.lag_s is None else f"{status.lag_s:.1f} s"
        row = [
            name,
            status.role,
            status.epoch,
            status.destination or "-",
            lag,
            format_time(status.backfill_ms and status.backfill_ms / 1000),
        ]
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
@click.option("--start", metavar="TIME", callback=_parse_time, help="Compare from this time.  [default: the retention]")
@click.option("--end", metavar="TIME", callback=_parse_time, help="Compare up to this time.  [default: now]")
@_token_file
@cluster_command
def compare(settings: Settings, name: str, match: tuple[str, ...], token_file: Path | None, **times: Any) -> None:
    """Compare a tenant with its destination.

    The destination must be FlareDB or Prometheus. Every sample is compared, and differences are checked again once the
    samples in transit have arrived. The exit code is 0 only if none remain.
    """
    selectors = _selectors(match)
    import msgspec

    from plasmacloud.flaredb.sites.comparison import Comparer, comparable
    from plasmacloud.flaredb.sites.promotion import flush
    from plasmacloud.flaredb.sites.roles import Role

    async def work(client: "Client") -> "Comparison":
        async with _both_sites(client, settings, name, token_file) as (link, local, destination):
            comparer, now_ms = Comparer(local, destination, progress), time.time_ns() // 1_000_000
            given = {edge: at_ms for edge, at_ms in times.items() if at_ms is not None}
            selection = msgspec.structs.replace(
                comparable(link.tenant, destination, selectors, now_ms, now_ms), **given
            )
            if selection.start > selection.end:
                raise ConfigError(f"the range ends before its start, which is {_time(selection.start)}")
            result = await comparer.run(selection)
            if not result.equal and link.role is Role.PRIMARY and not link.state.error:
                progress("waiting for the samples in transit")
                if await flush(client, name, _FLUSH_S):
                    return await comparer.run()
            return result

    with _progress_line() as progress:
        result = settings.run(work)
    if settings.output != "table":
        emit({"equal": result.equal} | msgspec.to_builtins(result), settings.output)
    else:
        click.echo(f"The sites {'are equal' if result.equal else 'differ'}: compared {result.samples} samples")
        kinds = {"Only here": result.missing, "Different values": result.different, "Only there": result.extra}
        for kind, each in kinds.items():
            if each.samples:
                click.echo(f"{kind}: {each.samples} samples between {_time(each.first_ms)} and {_time(each.last_ms)}")
                click.echo("\n".join(f"  {printable(series.encode())}" for series in each.series))
    if not result.equal:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma flaredb tenant promote shop"))
@click.argument("name")
@click.confirmation_option(
    prompt="The tenant will refuse everything that other sites forward to it. Continue?",
    help="Do not ask for confirmation.",
)
@cluster_command
def promote(settings: Settings, name: str) -> None:
    """Make this site the primary of a tenant.

    Use this when the other site is lost. That site is fenced: if it returns, it cannot overwrite anything here.
    """
    from plasmacloud.flaredb.sites import promotion

    settings.run(lambda client: promotion.promote(client, name))
    click.echo(f"this site is the primary of tenant {name}; point its clients here")


@click.command(
    epilog=examples("plasma flaredb tenant failback shop", "plasma flaredb tenant failback shop --keep-extra")
)
@click.argument("name")
@click.option("--keep-extra", is_flag=True, help="Accept samples that only the other site has, and copy them here.")
@click.option(
    "--wait",
    "wait_s",
    type=Duration(),
    default="10m",
    show_default=True,
    metavar="TIME",
    help="How long to wait for the other site to catch up.",
)
@_match
@_token_file
@cluster_command
def failback(
    settings: Settings, name: str, match: tuple[str, ...], token_file: Path | None, wait_s: float, *, keep_extra: bool
) -> None:
    """Hand a tenant back to the other site.

    Run this at the promoted site, once each site forwards the tenant to the other. The command compares the sites,
    pauses writes, sends the last samples and makes this site the standby. If it is interrupted, run it again.
    """
    selectors = _selectors(match)
    from plasmacloud.flaredb.sites.failback import Failback

    async def work(client: "Client") -> str:
        async with (
            recording_in_cloud(client, "failback", name, "tenant") as task,
            _both_sites(client, settings, name, token_file) as (link, local, destination),
        ):
            attempt = Failback(client, link, destination, wait_s, task.tee(progress))
            await attempt.run(local, selectors, keep_extra=keep_extra)
            task.result = "this site is the standby"
            return destination.account.url

    with _progress_line() as progress:
        url = settings.run(work)
    click.echo(f"this site is the standby of tenant {name}; point its clients at {url}")


@contextlib.asynccontextmanager
async def _both_sites(
    client: "Client", settings: Settings, name: str, token_file: Path | None
) -> AsyncIterator[tuple["Link", "MetricsRemote", "Destination"]]:
    from plasmacloud.flaredb.remote import own_store
    from plasmacloud.flaredb.sites.destination import Destination
    from plasmacloud.flaredb.sites.state import read_link

    link = await read_link(client, name)
    if link.account is None:
        raise ConfigError(f"tenant {name} is not forwarded", hint=f"run: plasma flaredb tenant forward {name} URL")
    async with await own_store(client, name, settings.tls, token_file) as local, Destination(link.account) as other:
        await other.identify()
        yield link, local, other


@contextlib.contextmanager
def _progress_line() -> Iterator[Callable[[str], None]]:
    def show(text: str) -> None:
        if sys.stderr.isatty():
            click.echo(f"\r{text:60}\r", nl=False, err=True)

    try:
        yield show
    finally:
        show("")


def _selectors(texts: tuple[str, ...]) -> list[list["LabelMatcher"]]:
    need_flaredb()
    from plasmacloud.flaredb.promql.syntax import matchers_of, parse

    return [matchers_of(parse(text)) for text in texts]


def _time(at_ms: int | None) -> str:
    return "-" if at_ms is None else f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
