"""docs/reference/measured-failures.md is what the lab has measured, and nobody has written into it."""

from pathlib import Path

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import BASIC, COMPLETE
from plasmacloud.lab.report.behavior import RunIdentity, RunReport, read_report, render_faults, render_page, with_later
from plasmacloud.verify.checks import Verdict

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "measured-failures.md"
FACTS = PAGE.with_suffix(".json")


def test_the_page_matches_the_committed_report() -> None:
    assert render_page(read_report(FACTS)) == PAGE.read_text(), f"plasma lab docs {FACTS} > {PAGE}"


def test_the_page_comes_from_one_complete_run() -> None:
    report = read_report(FACTS)
    assert not report.repeated
    assert {result.target for result in report.results} >= set(COMPLETE.on_targets)
    assert {result.scenario for result in report.results} >= {*BASIC, *COMPLETE.suites}


def test_a_scenario_that_was_run_again_has_its_new_result_and_says_so() -> None:
    report = read_report(FACTS)
    again = replace(report.results[0], verdict=Verdict.FAIL)
    page = render_page(with_later(report, RunReport(run=RunIdentity("2030-01-02T03", "abc"), results=[again])))
    assert f"`{again.scenario}` comes from the run of 2030-01-02 on abc." in page
    (row,) = [line for line in page.splitlines() if line.startswith(f"| `{again.scenario}` |")]
    assert "**FAIL**" in row


def test_the_network_table_matches_the_committed_report() -> None:
    assert render_faults(read_report(FACTS)) in PAGE.with_name("network-failures.md").read_text(), (
        f"plasma lab docs {FACTS} --faults"
    )
