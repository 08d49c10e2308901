"""Write the manual's measured figures. `./dev release-check figures` runs this for each name.

The name `results` writes the results page from the release check's lab steps. Any other name runs the command of that
table on the benchmarks page, and replaces the table by its output, converted to Markdown.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace
from tools.other_load import VERDICT_ONLY
from tools.run_canary import MUST_FAIL

from plasmacloud import __version__
from plasmacloud.base.errors import PlasmaError
from plasmacloud.lab.engine.evidence import cpu_model
from plasmacloud.lab.engine.metrics import OF_FAULT
from plasmacloud.lab.report.behavior import (
    RunIdentity,
    RunReport,
    encode_facts,
    read_report,
    render_faults,
    render_page,
    render_partial_failures,
    result_label,
)
from plasmacloud.lab.targets.iam.table import render_states

from .assembly import DOCS, ROOT
from .benchmark_tables import to_markdown

RESULTS = DOCS / "reference" / "results.md"
BENCHMARKS = DOCS / "contributors" / "benchmarks.md"
_TABLE = re.compile(r"<!-- figures/(?P<name>\S+) -->\n`(?P<command>[^`]+)`.*?(?=<!-- end -->)", re.DOTALL)
_TRANSIENT = re.compile(
    r"""
    ^.*\ rounds:\ [\d, ]+\n              # a single load of the disk benchmark, which its table repeats
    | ^\[\d+/\d+\]\ .*\n(\ {6}.*\n)*     # the lab's progress
    | ^(page|evidence|manifest)\ \ .*\n  # the location of the lab's report
    | \ in\ \S*/plasma-bench-\w+         # a temporary directory
    | \ +$
    """,
    re.MULTILINE | re.VERBOSE,
)
_BENCHMARK_S = 2 * 3600
_WITHOUT_TIMES = "A scenario that shared the computer with another one is shown without times."
_PARTIAL_FAILURES = """
## Partial failures

`plasma lab run partial-failures` injects each case once. *Named* is the time until the status names the cause, *stall*
is the longest time in which any guest had no write acknowledged, and *restarts* counts the guests that restarted.

"""
_NETWORK_FAULTS = """
## Network faults

In `plasma lab run --target prismnet`, a guest on each of three hosts sends fifty packets a second, so no interruption
measures below 20 ms. *New rule effective* runs from the fault until a rule, added right after it, has opened its last
flow. *Interruption* is that of the worst flow that does not depend on the failed component. Times are in milliseconds,
median / longest, or one value if they are equal.

"""
_IAM_FAULTS = """
## IAM faults

In `plasma lab run iam-failover`, each fault lasts four seconds, and callers observe the following.

"""


def results_page(report: RunReport) -> str:
    states = [state for result in report.results for state in result.degraded]
    has_faults = any(OF_FAULT in name for result in report.results for name in result.distributions)
    sections = (
        render_page(report).replace("#built-in-guests).\n", f"#built-in-guests). {_WITHOUT_TIMES}\n", 1),
        _PARTIAL_FAILURES + render_partial_failures(report),
        _NETWORK_FAULTS + render_faults(report) if has_faults else "",
        _IAM_FAULTS + render_states(states) if states else "",
    )
    return without_repetition("".join(sections))


def without_repetition(page: str) -> str:
    """Describe each scenario once, give a time once if it is both median and maximum, and shorten the labels."""
    described: set[str] = set()

    def describe_once(row: re.Match[str]) -> str:
        is_repeated = row[0] in described
        described.add(row[0])
        return f"| {row[1]} | as above |" if is_repeated else row[0]

    page = re.sub(r"(?m)^\| (`[\w-]+`) \| [a-z][^|]+ \|", describe_once, page)
    page = re.sub(r"(?<=\| )(\d+) / \1(?= \|)", r"\1", page)
    page = page.replace("longest time without a tick ", "stall ")
    page = page.replace("A *tick* is", "A *stall* is the longest time without a *tick*, which is")
    return re.sub(r", at most (?=[\d.]+ m?s \()", " / ", page).replace("outage (RTO) ", "outage ")


def write_results(reports: Iterable[Path], page: Path = RESULTS) -> None:
    """Write the page, and its data beside it. Failed scenarios are shown, except the canaries, which must fail.

    A resumed check may have steps from several commits or computers. The page describes the pair with most results, and
    names the origin of the other steps.
    """
    runs = [_publishable(path) for path in reports]
    if len({each.run.plasmacloud for each in runs}) != 1:
        raise PlasmaError("the lab's reports come from different releases")
    shown = [(result, each.run) for each in runs for result in each.results if result.target not in MUST_FAIL]
    counts = Counter(_origin(run) for _, run in shown)
    base = min((each.run for each in runs), key=lambda run: (-counts[_origin(run)], run.started))
    repeated = {result_label(result): run for result, run in shown if _origin(run) != _origin(base)}
    facts = page.with_suffix(".json")
    facts.write_bytes(encode_facts(RunReport(run=base, results=[result for result, _ in shown], repeated=repeated)))
    page.write_text(results_page(read_report(facts)))


def _origin(run: RunIdentity) -> object:
    return run.commit, run.cpu_count, run.cpu_model


def _publishable(path: Path) -> RunReport:
    """Read ``STEP/evidence/report.json``, without its times if the release check has marked the step."""
    report = read_report(path)
    if not (path.parents[1] / VERDICT_ONLY).exists():
        return report
    results = [
        replace(result, distributions={}, degraded=[], checks=[replace(check, measured="-") for check in result.checks])
        for result in report.results
    ]
    return replace(report, results=results)


def benchmark_commands(page: Path = BENCHMARKS) -> dict[str, str]:
    return {table["name"]: table["command"] for table in _TABLE.finditer(page.read_text())}


def published_part(output: str) -> str:
    """Return a benchmark's output without its progress lines and this machine's paths."""
    return _TRANSIENT.sub("", output).replace(f"{ROOT}/", "").rstrip()


def write_benchmark(name: str, page: Path = BENCHMARKS) -> None:
    """Measure one table again. If its command fails, the page stays as it is."""
    command = benchmark_commands(page)[name]
    output = subprocess.check_output(shlex.split(command), cwd=ROOT, text=True, timeout=_BENCHMARK_S)
    measured = (
        f"<!-- figures/{name} -->\n`{command}`, release {__version__}, on {os.cpu_count()} CPUs ({cpu_model()}):\n\n"
        f"{to_markdown(name, published_part(output))}\n\n"
    )
    page.write_text(_TABLE.sub(lambda table: measured if table["name"] == name else table[0], page.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.manual.figures", description=__doc__)
    parser.add_argument("name", choices=["results", *benchmark_commands()])
    parser.add_argument("steps", nargs="*", metavar="STEP", help="for results: the lab steps of the release check")
    given = parser.parse_args()
    if (given.name == "results") != bool(given.steps):
        parser.error("results needs at least one STEP, and a benchmark takes none")
    try:
        if given.steps:
            write_results(ROOT / "build/release-check" / step / "evidence/report.json" for step in given.steps)
        else:
            write_benchmark(given.name)
    except PlasmaError as error:
        sys.exit(f"{error}; run ./dev release-check --resume lab first")
    except subprocess.SubprocessError as error:
        sys.exit(f"{error} The page was not changed.")


if __name__ == "__main__":
    main()
