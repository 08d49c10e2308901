"""The HTML report: banner, key figures, failures, overview, each scenario, and how to verify the evidence.

The page depends only on the evidence directory and this code. The same evidence gives the same bytes, so the page of an
old run can be regenerated (`plasma lab report --html`).
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.markup import Child, Markup, el, join, trusted
from plasmacloud.lab.engine.evidence import MANIFEST, RunInfo
from plasmacloud.lab.engine.metrics import metric_label
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.registry.suites import headlines
from plasmacloud.lab.report.comparison import Comparison
from plasmacloud.lab.report.html.comparison import baseline as baseline_section
from plasmacloud.lab.report.html.comparison import side_by_side
from plasmacloud.lab.report.html.counterexample import counterexample
from plasmacloud.lab.report.html.findings import failed_checks_section
from plasmacloud.lab.report.html.frame import Scene
from plasmacloud.lab.report.html.labels import anchor, drawing, name_of, sign
from plasmacloud.lab.report.html.limits import limit_ms
from plasmacloud.lab.report.html.matrix import matrix
from plasmacloud.lab.report.html.scenario import (
    TrialDetail,
    by_relevance,
    detailed_numbers,
    render_trial,
    scene_of,
    section,
)
from plasmacloud.lab.report.html.source import load_view
from plasmacloud.lab.report.html.strips import Strip, draw_strips, standalone
from plasmacloud.lab.report.html.style import PAGE_STYLE, SCRIPT, policy
from plasmacloud.lab.report.html.tiles import OUTAGE, tiles
from plasmacloud.lab.report.verdict_box import passed_scenarios, untested
from plasmacloud.verify.checks import Verdict

TRIAL_BYTES = 1_900_000
MOST_TRIALS = 24
"""The maximum number of trials per scenario that get a detail view."""


class PageInputs(msgspec.Struct, frozen=True):
    """The inputs of the page other than the evidence files."""

    run: RunInfo
    verdict: Verdict
    interrupted: bool
    not_run: Sequence[str]
    results: Sequence[ScenarioResult]
    comparison: Comparison | None = None
    earlier: str = ""
    under_way: str = ""
    """The current activity, if the run is still in progress."""


def render_page(root: Path, facts: PageInputs) -> str:
    scenes = load_scenes(root, facts.run, facts.results)
    trials = render_trials(facts.results, scenes)
    pictures = {name_of(r): counterexample(directory_of(root, r), r) for r in facts.results}
    counterexamples = {name: picture for name, picture in pictures.items() if picture is not None}
    body = [
        el("a", "Skip to the scenarios", href="#scenarios", class_="skip"),
        _banner(facts),
        el("main", _main(facts, scenes, trials, counterexamples)),
        _footer(facts.run),
        el("script", SCRIPT),
    ]
    title = f"{facts.verdict.value}: PlasmaCloud HA validation, {facts.run.started[:16].replace('T', ' ')}"
    head = el(
        "head",
        el("meta", charset="utf-8"),
        trusted(f'<meta http-equiv="Content-Security-Policy" content="{policy()}">'),
        el("meta", name="viewport", content="width=device-width, initial-scale=1"),
        el("meta", name="color-scheme", content="light dark"),
        el("meta", name="referrer", content="no-referrer"),
        el("title", title),
        el("style", PAGE_STYLE),
    )
    return "<!DOCTYPE html>\n" + el("html", head, el("body", body), lang="en") + "\n"


def load_scenes(root: Path, run: RunInfo, results: Sequence[ScenarioResult]) -> dict[str, Scene]:
    """Load the chart data of every result, keyed by TARGET/SCENARIO."""
    return {name_of(r): scene_of(load_view(directory_of(root, r), name_of(r), run)) for r in results}


def directory_of(root: Path, result: ScenarioResult) -> Path:
    """Return the evidence directory of a result: TARGET/SCENARIO for a scenario, or the name of a suite."""
    own = root / name_of(result)
    return own if own.is_dir() else root / result.scenario


def render_figure(root: Path, run: RunInfo, results: Sequence[ScenarioResult]) -> str:
    """Render all outages as a standalone SVG figure."""
    targets: dict[str, set[str]] = {}
    for result in results:
        targets.setdefault(result.scenario, set()).add(result.target)
    shared = [result for result in results if len(targets[result.scenario]) > 1]
    strips = [
        msgspec.structs.replace(strip, link=None)
        for strip in strips_of(shared or results, load_scenes(root, run, results))
    ]
    where = f"{run.cpu_count} CPUs ({run.cpu_model}), {run.started[:10]}, plasmacloud {run.plasmacloud}"
    subtitle = f"One dot per fault; line: median, bracket: limit, right: median · longest (faults). {where}"
    return standalone(strips, title="Longest time without an acknowledged write around each fault", subtitle=subtitle)


def render_trials(results: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> dict[str, list[TrialDetail]]:
    """Render as many trial details as fit the size limit, starting with each scenario's most interesting."""
    waiting = {name_of(r): by_relevance(scenes[name_of(r)], r)[:MOST_TRIALS] for r in results}
    told: dict[str, list[TrialDetail]] = {name: [] for name in waiting}
    room = TRIAL_BYTES
    for turn in range(MOST_TRIALS):
        for name, shown in waiting.items():
            if turn < len(shown):
                trial = render_trial(scenes[name], shown[turn])
                room -= len(trial.html.encode())
                if room < 0:
                    return told
                told[name].append(trial)
    return told


def _banner(facts: PageInputs) -> Markup:
    run, verdict = facts.run, facts.verdict
    subjects = [result for result in facts.results if not result.reference]
    lead = (
        f"{passed_scenarios(run, subjects)}; {sum(r.injected for r in subjects):,} faults injected; "
        f"{sum(r.acknowledged for r in subjects):,} acknowledged writes, {sum(r.lost for r in subjects):,} lost."
    )
    rows: list[tuple[str, Child]] = [
        ("Started", run.started.replace("T", " ").replace("+00:00", " UTC")),
        ("Command", el("code", " ".join(run.command))),
        ("Seed", el("code", run.seed)),
        ("Commit", join([el("code", run.commit), f" (plasmacloud {run.plasmacloud})"])),
        (
            "Machine",
            f"{run.cpu_count} CPUs ({run.cpu_model}), {run.memory_mib:,} MiB, load {run.load_average:g} at the start",
        ),
        ("System", f"{run.kernel} {run.machine}, {run.python}, data on {run.file_system}"),
    ]
    if facts.not_run:
        rows.append(("Not run", ", ".join(facts.not_run)))
    rows += [("Note", remark) for remark in run.coverage.remarks]
    word = [
        el("span", f"{sign(verdict)} ", aria_hidden="true"),
        verdict.value,
        " (INTERRUPTED)" if facts.interrupted else " so far" if facts.under_way else "",
    ]
    return el(
        "header",
        el(
            "div",
            el("p", "PlasmaCloud HA validation", class_="kicker"),
            el("h1", word),
            [el("p", text, class_="first") for text, _ in headlines(subjects)],
            el("p", lead, class_="lead"),
            [el("p", text, class_="lead") for text in untested(run, subjects)],
            el("p", facts.under_way, class_="lead") if facts.under_way else None,
            class_=f"top {verdict.value}",
        ),
        el("dl", [(el("dt", name), el("dd", value)) for name, value in rows], class_="facts"),
    )


def _main(
    facts: PageInputs,
    scenes: Mapping[str, Scene],
    trials: Mapping[str, Sequence[TrialDetail]],
    counterexamples: Mapping[str, Markup],
) -> list[Child]:
    if not facts.results:
        nothing = "No trial has finished yet." if facts.under_way else "No scenario was started."
        return [el("p", nothing, class_="empty")]
    detailed = detailed_numbers(trials)
    parts: list[Child] = [el("h2", "Summary", class_="vh"), tiles(facts.results, scenes), _remarks(facts)]
    problems = failed_checks_section([r for r in facts.results if not r.reference], scenes, detailed, counterexamples)
    if problems is not None:
        parts += [el("h2", "What did not pass"), problems]
    parts += [el("h2", "Outages"), _outages(facts.results, scenes)]
    parts += [el("h2", "Check overview"), matrix(facts.results)]
    beside = side_by_side(facts.results)
    if beside is not None:
        parts += [el("h2", "Targets side by side"), beside]
    others = failed_checks_section([r for r in facts.results if r.reference], scenes, detailed, counterexamples)
    if others is not None:
        parts += [el("h2", "What did not pass in the reference systems"), others]
    if facts.comparison is not None:
        parts += [
            el("h2", "Comparison with the baseline", id="baseline"),
            baseline_section(facts.comparison, facts.earlier),
        ]
    sections = [section(r, scenes.get(name_of(r)), trials.get(name_of(r), ())) for r in facts.results]
    return [*parts, el("div", sections, id="scenarios")]


def _remarks(facts: PageInputs) -> Markup | None:
    shortened = dict.fromkeys(result.shortened for result in facts.results if result.shortened)
    notes = [f"{text[0].upper()}{text[1:]}." for text in shortened]
    failed = [name_of(r) for r in facts.results if r.reference and r.verdict is not Verdict.PASS]
    if failed:
        notes.append(f"For comparison only, and not part of the verdict: {', '.join(failed)}, which did not pass.")
    return el("p", " ".join(notes), class_="note") if notes else None


def strips_of(results: Sequence[ScenarioResult], scenes: Mapping[str, Scene], metric: str = OUTAGE) -> list[Strip]:
    """Return one strip for every scenario that measured ``metric``."""
    several = len({result.target for result in results}) > 1
    return [
        Strip(
            name=f"{result.scenario}, {result.target}" if several else result.scenario,
            values=result.distributions[metric],
            limit_ms=limit_ms(scenes.get(name_of(result)), metric),
            reference=result.reference,
            link=anchor("s", name_of(result)),
        )
        for result in results
        if result.distributions.get(metric)
    ]


def _outages(results: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> Markup:
    strips = strips_of(results, scenes)
    if not strips:
        return el("p", "No scenario of this run measured how long writing was interrupted.", class_="empty")
    caption = (
        "Longest time without an acknowledged write around each fault, one dot per fault, on a logarithmic axis. The "
        "vertical line is the median, the red bracket the limit. Numbers: median · longest (number of faults)."
    )
    title = f"{metric_label(OUTAGE)} by scenario"
    both = drawing(draw_strips(strips, title=title), draw_strips(strips, title=title, narrow=True), title)
    return el("figure", both, el("figcaption", caption))


def _footer(run: RunInfo) -> Markup:
    return el(
        "footer",
        el("h2", "Verify this report"),
        el(
            "p",
            "In the directory that holds this file: ",
            el("code", f"sha256sum -c {MANIFEST}"),
            " verifies every file, this one included. ",
            el("code", "plasma lab report ."),
            " re-evaluates the recorded evidence and confirms the verdicts, counts and outages. "
            "The manifest detects corruption and accidental changes. To detect tampering, compare the manifest's own "
            "SHA-256 with the one that the run printed.",
        ),
        el(
            "p",
            "The overall verdict is the worst verdict of any check, excluding scenarios run for comparison only. "
            "Missing evidence never results in PASS.",
        ),
        el(
            "p",
            f"The lab ran on the machine named above. Written by plasmacloud {run.plasmacloud}.",
        ),
    )
