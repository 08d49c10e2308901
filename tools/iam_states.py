"""Writes the table of docs/reference/iam-failures.md from a run of `iam-failover`.

Run: ``.venv/bin/python tools/iam_states.py plasma-lab/20260101-120000/report.json``. What the table needs of the report
is kept beside the page. Without an argument the page is made anew from that; ``--check`` says whether it would change.
"""

import argparse
import sys
from pathlib import Path

import msgspec

from plasmacloud.lab.engine.result import DegradedState
from plasmacloud.lab.targets.iam.scenarios import IamFailover
from plasmacloud.lab.targets.iam.table import render_states
from plasmacloud.verify.checks import Verdict

DOCS = Path(__file__).parents[1] / "docs" / "reference"
PAGE = DOCS / "iam-failures.md"
KEPT = DOCS / "iam-failover.json"
BEGIN, END = "<!-- made by tools/iam_states.py -->\n", "<!-- until here -->\n"


class Run(msgspec.Struct):
    """Where a report comes from."""

    started: str
    commit: str
    cpu_count: int


class Result(msgspec.Struct):
    """Of one scenario."""

    scenario: str
    verdict: Verdict
    trials: int
    degraded: list[DegradedState]


class Report(msgspec.Struct):
    """What is kept of one, in its own form."""

    run: Run
    results: list[Result]


def read_report(path: Path) -> Report:
    """Ends the program where it has no good run of the scenario."""
    report = msgspec.json.decode(path.read_bytes(), type=Report)
    report.results = [result for result in report.results if result.scenario == IamFailover.name]
    if not report.results or report.results[0].verdict is not Verdict.PASS:
        sys.exit(f"{path} has no {IamFailover.name} that has passed")
    if len(report.results[0].degraded) < IamFailover.default_trials:
        sys.exit(f"{path} lacks some of the states: run it with --trials {IamFailover.default_trials} or more")
    return report


def with_table(page: str, report: Report) -> str:
    """The page with the table of this report."""
    before, _, rest = page.partition(BEGIN)
    _, found, after = rest.partition(END)
    assert found, f"{PAGE} has no place for the table"
    return before + BEGIN + render_states(report.results[0].degraded) + END + after


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("report", type=Path, nargs="?", default=KEPT, help="report.json of a run")
    parser.add_argument("--check", action="store_true", help="change nothing; status 1 if there is something to change")
    arguments = parser.parse_args()
    report, page = read_report(arguments.report), PAGE.read_text()
    made = with_table(page, report)
    if arguments.check:
        sys.exit(None if made == page else f"{PAGE.name} is not as {arguments.report.name} says: tools/iam_states.py")
    KEPT.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n")
    PAGE.write_text(made)


if __name__ == "__main__":
    main()
