"""The report of a run: all scenario results and the overall verdict, as JSON, JUnit, text and HTML.

A report depends only on the evidence directory. `plasma lab report` recomputes it and compares the facts with the
stored report, regardless of which version wrote that.
"""

import io
import re
from collections.abc import Mapping
from pathlib import Path

import msgspec
from rich.console import Console

from plasmacloud.lab.engine.coverage import Omission
from plasmacloud.lab.engine.evidence import (
    JUNIT,
    REPORT_HTML,
    REPORT_JSON,
    REPORT_TEXT,
    RunInfo,
    load_run,
    scenario_directories,
    verify_manifest,
)
from plasmacloud.lab.engine.fingerprint import difference
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.registry.suites import suite_reports_differ
from plasmacloud.lab.report.baseline import Baseline, kept_baseline
from plasmacloud.lab.report.comparison import compare
from plasmacloud.lab.report.html.page import PageInputs, render_figure, render_page
from plasmacloud.lab.report.junit import junit_xml
from plasmacloud.lab.report.tables import render_full
from plasmacloud.verify.checks import Verdict, combine
from plasmacloud.verify.files import UnreadableEvidence

TEXT_WIDTH = 110
_TITLE = re.compile(r"<title>([A-Z]+):")


class Report(msgspec.Struct, frozen=True):
    """The result of a run. ``not_run`` lists the scenarios that were planned but never started."""

    run: RunInfo
    verdict: Verdict
    interrupted: bool
    not_run: list[str]
    results: list[ScenarioResult]


def build_report(root: Path, judged: Mapping[Path, ScenarioResult] | None = None) -> tuple[Report, list[str]]:
    """Evaluate each scenario that is not already in ``judged``. Return the report and any read errors."""
    judged = judged or {}
    run = load_run(root)
    results: list[ScenarioResult] = []
    unreadable: list[str] = []
    directories = scenario_directories(root, run)
    for directory in directories:
        try:
            results.append(judged.get(directory) or judge_directory(directory))
        except UnreadableEvidence as error:
            unreadable.append(f"{directory.relative_to(root)}: {error}")
    not_run = [name for name in run.scenarios if root / name not in directories]
    subjects = [result for result in results if not result.reference]
    verdict = combine(result.verdict for result in subjects)
    interrupted = any(result.interrupted for result in results)
    if verdict is Verdict.PASS and (run.coverage.omitted or not_run or interrupted or unreadable):
        verdict = Verdict.INCONCLUSIVE
    return Report(run, verdict, interrupted, not_run, results), unreadable


def write_report(root: Path, report: Report) -> None:
    (root / REPORT_JSON).write_bytes(encode_report(report))
    subjects = [result for result in report.results if not result.reference]
    not_started = [Omission(name, "the run was interrupted", "run the lab again") for name in report.not_run]
    junit = junit_xml(subjects, report.run.started, [*report.run.coverage.omitted, *not_started])
    (root / JUNIT).write_text(junit, encoding="utf-8")
    (root / REPORT_TEXT).write_text(report_text(report), encoding="utf-8")
    (root / REPORT_HTML).write_text(report_page(root, report), encoding="utf-8")


def encode_report(report: Report) -> bytes:
    return msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n"


def report_text(report: Report) -> str:
    buffer = io.StringIO()
    console = Console(file=buffer, width=TEXT_WIDTH, color_system=None, force_terminal=False, legacy_windows=False)
    console.print(render_full(report.run, report.verdict, report.interrupted, report.not_run, report.results))
    return "\n".join(line.rstrip() for line in buffer.getvalue().splitlines()) + "\n"


def report_page(root: Path, report: Report, baseline: Baseline | None = None) -> str:
    """Render the report as one HTML file, compared with ``baseline`` or else with the run's stored baseline.

    Raises `UnreadableEvidence` if the stored baseline cannot be read.
    """
    earlier = baseline or kept_baseline(root)
    return render_page(
        root,
        PageInputs(
            report.run,
            report.verdict,
            report.interrupted,
            report.not_run,
            report.results,
            compare(earlier.results, report.results, earlier.run, report.run) if earlier else None,
            earlier.described if earlier else "",
        ),
    )


def report_figure(root: Path, report: Report) -> str:
    """Render the outages as one SVG file. If some scenarios ran on several targets, only those are shown."""
    return render_figure(root, report.run, report.results)


class Recheck(msgspec.Struct, frozen=True):
    """The result of re-evaluating a recorded run.

    ``altered`` lists the files that were modified. ``contradiction`` describes how the stored report differs from the
    recomputed one, which means that either the report or the evaluation code has changed.
    """

    report: Report
    altered: list[str]
    contradiction: str | None

    @property
    def intact(self) -> bool:
        return not self.altered and self.contradiction is None


def recheck(root: Path) -> Recheck:
    """Re-evaluate a recorded run from its files. Raises `UnreadableEvidence` if ``root`` holds no evidence."""
    altered = verify_manifest(root)
    report, unreadable = build_report(root)
    altered += unreadable
    try:
        stored = (root / REPORT_JSON).read_bytes()
    except OSError as error:
        return Recheck(report, altered, f"{REPORT_JSON} cannot be read: {error.strerror}")
    suites = (suite_reports_differ(root / result.scenario, result) for result in report.results)
    found = _difference(stored, report) or next(filter(None, suites), None) or _page_difference(root, report)
    return Recheck(report, altered, found)


def _page_difference(root: Path, report: Report) -> str | None:
    """Describe a mismatch between the verdict in the HTML title and the report. Old evidence has no HTML file."""
    try:
        said = _TITLE.search((root / REPORT_HTML).read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return None
    if said is None or said[1] == report.verdict.value:
        return None
    return f"{REPORT_HTML} says {said[1]}, the evidence {report.verdict.value}"


def _difference(stored: bytes, report: Report) -> str | None:
    try:
        old = msgspec.json.decode(stored)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        return f"{REPORT_JSON} cannot be read: {error}"
    return difference(old, msgspec.json.decode(encode_report(report)))
