"""`plasma lab docs`: what survives what, as a page made of a run's report."""

import functools
from pathlib import Path

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    epilog=examples(
        "plasma lab docs plasma-lab/20260101-120000/report.json > ha-behavior.md",
        "plasma lab docs plasma-lab/20260101-120000/report.json --facts ha-behavior.json   # keep what the page needs",
    )
)
@click.argument(
    "reports",
    metavar="REPORT...",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
)
@click.option("--facts", type=_FILE, help="Also write what the page needs of REPORT, which will do in its place.")
@click.option("--faults", is_flag=True, help="Print the table of each fault of the networks instead.")
def docs(reports: tuple[Path, ...], facts: Path | None, *, faults: bool) -> None:
    """Print what each component survives, how long that takes and what to do, as Markdown.

    REPORT is the report.json of a run. The page says no more than the run has shown. Scenarios of a further
    REPORT take the place of those before, and the page says so.
    """
    from plasmacloud.lab.report.behavior import encode_facts, read_report, render_faults, render_page, with_later

    found = functools.reduce(with_later, map(read_report, reports))
    if facts is not None:
        write_page(facts, encode_facts(found).decode())
        found = read_report(facts)  # its numbers are rounded, and the page has to come out the same of it
    click.echo(render_faults(found) if faults else render_page(found), nl=False)
