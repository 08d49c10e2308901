"""`plasma lab docs`: generate the HA behavior page from the report of a run."""

import functools
from pathlib import Path

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.options import EXISTING_FILE, FILE, option


@click.command(
    epilog=examples(
        "plasma lab docs plasma-lab/20260101-120000/report.json > measured-failures.md",
        "plasma lab docs plasma-lab/20260101-120000/report.json --facts facts.json   # also save the page's data",
    )
)
@click.argument("reports", metavar="REPORT...", nargs=-1, required=True, type=EXISTING_FILE)
@option("--facts", type=FILE, help="Also write a reduced REPORT that is enough to regenerate the page.")
@option("--faults", is_flag=True, help="Print the table of virtual network faults instead.")
def docs(reports: tuple[Path, ...], facts: Path | None, *, faults: bool) -> None:
    """Print, as Markdown, which faults each component survives, the recovery times and what to do.

    REPORT is the report.json of a run. The page states only what the run measured. Scenarios in a later REPORT replace
    the same scenarios in earlier ones, and the page notes the replacement.
    """
    from plasmacloud.lab.report.behavior import encode_facts, read_report, render_faults, render_page, with_later

    found = functools.reduce(with_later, map(read_report, reports))
    if facts is not None:
        write_page(facts, encode_facts(found).decode())
        found = read_report(facts)  # The file holds rounded numbers, and must reproduce the same page.
    click.echo(render_faults(found) if faults else render_page(found), nl=False)
