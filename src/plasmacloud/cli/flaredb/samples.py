"""`plasma flaredb query | sql | import | export | delete`: clients of a store's HTTP API."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.throttling import throttled
from plasmacloud.cli.common.confirmation import confirm, yes_option
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import private_file
from plasmacloud.cli.common.options import FILE, option, options
from plasmacloud.cli.common.output import emit, format_time, printable, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.flaredb.remote import MetricsRemote

T = TypeVar("T")


_where = options(
    option("--tenant", default="default", help="Tenant to use."),
    option("--url", help="URL of a store.  [default: a store registered in ChainFire]"),
    option("--token-file", type=FILE, help="File with the bearer token, if the stores require one."),
)
_which = options(
    option("--match", multiple=True, metavar="SELECTOR", help="Select series that match this selector."),
    option("--start", metavar="TIME", help="Select samples from this time on, e.g. 2026-01-31T12:00Z."),
    option("--end", metavar="TIME", help="Select samples up to this time."),
)


def _chosen(given: dict[str, Any]) -> list[tuple[str, str]]:
    return [("match[]", each) for each in given["match"]] + [
        (name, given[name]) for name in ("start", "end") if given[name]
    ]


def _run(
    settings: Settings,
    given: dict[str, Any],
    work: "Callable[[MetricsRemote], Awaitable[T]]",
    *,
    kind: str = "",
    warning: Callable[[T], str] = lambda _: "",
) -> T:
    """Run ``work``, and record it as a task if it has a ``kind``. With --url, the store is not contacted."""
    need_flaredb()
    from plasmacloud.flaredb.remote import own_store

    async def connected(client: "Client") -> T:
        async with await own_store(client, given["tenant"], settings.tls, given["token_file"], given["url"]) as remote:
            return await work(remote)

    async def recorded(client: "Client") -> T:
        async with recording_in_cloud(client, kind, given["tenant"], "tenant") as task:
            result = await connected(client)
            if text := warning(result):
                task.warn(text)
            return result

    return settings.run(recorded if kind and not given["url"] else connected)


def _points(series: dict[str, Any]) -> list[Any]:
    single = [series[name] for name in ("value", "histogram") if name in series]
    return [*single, *series.get("values", ()), *series.get("histograms", ())]


def _value_text(value: str | dict[str, Any]) -> str:
    if isinstance(value, str):
        return value
    return f"histogram: count {value['count']}, sum {value['sum']}, {len(value.get('buckets', ()))} buckets"


def _show(settings: Settings, answer: Any, header: list[str], rows: list[list[Any]]) -> None:
    for warning in (*answer.get("warnings", ()), *answer.get("infos", ())):
        say(warning, color="yellow")
    if settings.output != "table":
        emit(answer["data"], settings.output)
        return
    cells = [[each if isinstance(each, int | float) else printable(str(each).encode()) for each in row] for row in rows]
    table(header, cells)


@click.command(epilog=examples("plasma flaredb query 'sum by (instance) (rate(process_cpu_seconds_total[5m]))'"))
@click.argument("expression")
@option("--at", default="", metavar="TIME", help="Evaluation time, e.g. 2026-01-31T12:00Z.  [default: now]")
@_where
@cluster_command
def query(settings: Settings, expression: str, at: str, **given: Any) -> None:
    """Run a PromQL query."""
    from plasmacloud.flaredb.labels import describe, make_key

    answer = _run(settings, given, lambda remote: remote.ask("query", [("query", expression), ("time", at)]))
    found = answer["data"]["result"]
    series = found if answer["data"]["resultType"] in ("vector", "matrix") else [{"metric": {}, "value": found}]
    rows = [
        [describe(make_key(each["metric"])), format_time(at_s), _value_text(value)]
        for each in series
        for at_s, value in sorted(_points(each), key=lambda point: point[0])
    ]
    _show(settings, answer, ["SERIES", "TIME", "VALUE"], rows)


@click.command(
    epilog=examples("""plasma flaredb sql --match up "SELECT labels->>'job', avg(value) FROM samples GROUP BY 1\"""")
)
@click.argument("statement")
@_which
@_where
@cluster_command
def sql(settings: Settings, statement: str, **given: Any) -> None:
    """Run an SQL query in the DuckDB dialect.

    The table `samples` has the columns name, labels (JSON), time (UTC) and value.
    """
    answer = _run(settings, given, lambda remote: remote.ask("sql", [("query", statement), *_chosen(given)]))
    _show(settings, answer, answer["data"]["columns"], answer["data"]["rows"])


@click.command(
    "import",
    epilog=examples("plasma flaredb import all.parquet", "plasma flaredb import dump.txt.gz --format openmetrics"),
)
@click.argument("file", type=FILE)
@option(
    "--format",
    "kind",
    type=click.Choice(["lines", "prometheus", "openmetrics"]),
    default="lines",
    help="Text format: InfluxDB line protocol, a /metrics page, or `promtool tsdb dump-openmetrics` output.",
)
@option(
    "--precision",
    type=click.Choice(["ns", "us", "ms", "s"]),
    default="ns",
    help="Unit of the timestamps in line protocol.",
)
@option("--database", default="", metavar="NAME", help="InfluxDB database or bucket, if the file does not name it.")
@_where
@cluster_command
def import_samples(settings: Settings, file: Path, kind: str, precision: str, database: str, **given: Any) -> None:
    """Import samples from a Parquet file written by `export`, or from a text file (optionally gzipped).

    Exit code 9 means that some data was left out, such as invalid lines or text fields. Repeating an import does not
    duplicate samples that have a timestamp.
    """
    need_flaredb()
    from plasmacloud.flaredb.formats.rejections import Rejections
    from plasmacloud.flaredb.sample_files import import_batches, read_file

    rejections, merged = Rejections(), list[int]()
    tell = throttled(lambda count: say(f"{count} samples so far"))
    batches = read_file(file, kind, precision, rejections, database=database, tenant=given["tenant"])
    count, refusal = _run(
        settings,
        given,
        lambda remote: import_batches(remote, batches, tell, merged.append),
        kind="import",
        warning=lambda result: "some samples were refused" if result[1] or rejections.losses() else "",
    )
    refusal = "; ".join(filter(None, (rejections.losses(), refusal)))
    click.echo(
        f"{count} samples were sent" + (f"; some were refused: {printable(refusal.encode())}" if refusal else "")
    )
    if (repeated := sum(merged) - rejections.collisions) > 0:
        say(f"{repeated} samples were replaced by later ones of the same series and time", color="yellow")
    if refusal:
        raise click.exceptions.Exit(ExitCode.INCOMPLETE)


@click.command(
    epilog=examples(
        "plasma flaredb export all.parquet", "plasma flaredb export up.parquet --match up --start 2026-01-01"
    )
)
@click.argument("file", type=FILE)
@_which
@_where
@cluster_command
def export(settings: Settings, file: Path, **given: Any) -> None:
    """Export samples to a Parquet file.

    The file is written atomically and has the columns name, labels (JSON), time (UTC), value and histogram.
    """
    need_flaredb()
    from plasmacloud.flaredb.sample_files import export_file

    with private_file(file) as output:
        count = _run(settings, given, lambda remote: export_file(remote.export(_chosen(given)), output), kind="export")
    say(f"{file}: {count} samples")


@click.command(epilog=examples("""plasma flaredb delete --match '{job="old"}' --end 2026-01-01"""))
@_which
@_where
@yes_option
@cluster_command
def delete(settings: Settings, *, yes: bool, **given: Any) -> None:
    """Delete samples and their rollups permanently. Backups and forwarded copies are not affected."""
    if not given["match"]:
        raise click.UsageError("select the series to delete with --match")
    count = len(_run(settings, given, lambda remote: remote.ask("series", _chosen(given)))["data"])
    if count and not yes:
        confirm(f"Samples of {count} series will be deleted. Continue?", err=False)
    _run(settings, given, lambda remote: remote.ask("admin/tsdb/delete_series", _chosen(given)))
    click.echo(f"deleted the samples of {count} series")
