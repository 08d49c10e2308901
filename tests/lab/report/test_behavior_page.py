"""The failure behavior page contains only the results of the run."""

from pathlib import Path

import pytest

from plasmacloud.lab.report.behavior import Result, RunIdentity, RunReport, encode_facts, read_report, render_page
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import UnreadableEvidence


def result(scenario: str, **facts: object) -> Result:
    values = {
        "target": "chainfire",
        "must_hold": "it goes on",
        "verdict": Verdict.PASS,
        "trials": 3,
        "acknowledged": 10,
        "lost": 0,
        "distributions": {"detect_ms": [1.0], "write_ms": [0.5], "rto_ms": [20.0, 10.0, 1500.0]},
    }
    return Result(scenario=scenario, **{**values, **facts})


def page(*results: Result) -> str:
    return render_page(
        RunReport(run=RunIdentity("2026-01-02T03:04:05+00:00", "0123456789abcdef"), results=list(results))
    )


def test_the_page_shows_the_measured_times_and_identifies_the_run() -> None:
    text = page(result("leader-kill"))
    assert "| `leader-kill` | it goes on | outage (RTO) 20 ms, at most 1.5 s (3) | 0 of 10 |" in text
    assert "the run of 2026-01-02 on 0123456789" in text


def test_a_failure_is_marked_and_untested_components_get_no_section() -> None:
    text = page(result("vm-host-death", target="vms", verdict=Verdict.FAIL, lost=2))
    assert "**FAIL**: it goes on" in text
    assert "2 of 10" in text
    assert "0 of 1 scenarios passed" in text
    assert [line for line in text.splitlines() if line.startswith("## ")] == ["## Virtual machines"]


def test_the_page_shows_every_scenario_that_it_counts():
    names = ["kubernetes", "patroni", "my-service"]
    text = page(*(result(name, target=name) for name in names))
    assert "3 of 3 scenarios passed" in text
    assert [line.split("`")[1] for line in text.splitlines() if line.startswith("| `")] == names


def test_reference_targets_are_omitted() -> None:
    other = result("leader-kill", target="etcd", must_hold="as a reference", reference=True)
    assert "as a reference" not in page(result("leader-kill"), other)


def test_the_reduced_report_renders_the_same_page(tmp_path: Path) -> None:
    report = RunReport(run=RunIdentity("2026-01-02", "abc"), results=[result("leader-kill"), result("pause")])
    kept = tmp_path / "facts.json"
    kept.write_bytes(encode_facts(report))
    assert render_page(read_report(kept)) == render_page(report)
    assert b"write_ms" not in kept.read_bytes()
    kept.write_text("[]")
    with pytest.raises(UnreadableEvidence, match="not a lab report"):
        read_report(kept)
