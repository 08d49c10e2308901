"""The report section of one scenario: its requirement, measurements, overview chart and trials."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from plasmacloud.base.markup import Child, Markup, el, join, trusted
from plasmacloud.base.units import counted
from plasmacloud.lab.engine.metrics import in_order, metric_label
from plasmacloud.lab.engine.power_cut_totals import summary as power_cut_summary
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.report.html.chart import Chart, draw
from plasmacloud.lab.report.html.findings import finding_list, trials_named
from plasmacloud.lab.report.html.frame import NARROW, WIDTH, Scene, TimeRange
from plasmacloud.lab.report.html.labels import anchor, badge, drawing, name_of, table
from plasmacloud.lab.report.html.limits import limit_ms
from plasmacloud.lab.report.html.scales import duration
from plasmacloud.lab.report.html.source import View
from plasmacloud.lab.report.html.timeline import TrialSpan, leader_spans, notable_events, process_spans, rounds, windows
from plasmacloud.lab.report.html.trends import trend_charts
from plasmacloud.lab.report.html.trial_events import event_list, expandable, moment_anchor
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.statistics import summarize

OVERVIEW_DOTS = 2500
TRIAL_DOTS = 900


def scene_of(view: View) -> Scene:
    """Derive the timeline that the charts need."""
    return Scene(view, windows(view), process_spans(view), leader_spans(view.samples), rounds(view))


class TrialDetail(msgspec.Struct, frozen=True):
    """The rendered detail view of one trial."""

    number: int
    html: Markup


def by_relevance(scene: Scene, result: ScenarioResult) -> list[TrialSpan]:
    """Order the trials: those mentioned in findings, the longest, median and shortest outage, then the rest."""
    named = {trial for check in result.checks if check.verdict is not Verdict.PASS for trial in trials_named(check)}
    by_length = sorted(scene.rounds, key=lambda shown: (shown.gap.length_ms if shown.gap else 0.0, shown.number))
    first = [shown for shown in scene.rounds if shown.number in named]
    if by_length:
        first += [by_length[-1], by_length[(len(by_length) - 1) // 2], by_length[0]]
    return list({shown.number: shown for shown in [*first, *scene.rounds]}.values())


def render_trial(scene: Scene, shown: TrialSpan) -> TrialDetail:
    name = scene.view.name
    links = {m.at_ns: moment_anchor(scene, m) for m in notable_events(shown.moments) if expandable(m)}
    outage = _outage(shown)
    chart, narrow = _both_widths(
        scene,
        TimeRange(shown.begin_ns, shown.end_ns, shown.fault_ns, shown),
        name=f"{name}, trial {shown.number}",
        summary=f"{shown.label}; longest time without an acknowledged write: {outage}.",
        ok_limit=TRIAL_DOTS,
        links=links,
    )
    summary = el("summary", _line(shown))
    caption = "Zero is the moment of the fault. " + _caption(chart)
    figure = el("figure", drawing(chart.svg, narrow.svg, f"Chart of trial {shown.number}"), el("figcaption", caption))
    # The ID is on the inner element, so that following a link opens the section even without JavaScript.
    body = el("div", figure, event_list(scene, shown), id=anchor("t", name, shown.number))
    return TrialDetail(shown.number, el("details", summary, body))


def _outage(shown: TrialSpan) -> str:
    if shown.gap is None:
        return "not measured"
    return ("≥ " if shown.gap.open else "") + duration(shown.gap.length_ms)


def _line(shown: TrialSpan) -> list[Markup]:
    return [
        el("span", f"Trial {shown.number}"),
        el("span", shown.label, class_="what soft"),
        el("span", _outage(shown), class_="num"),
    ]


def _untold(shown: TrialSpan) -> Markup:
    """Render the summary line of a trial that has no detail view."""
    return el("div", _line(shown), class_="untold")


def section(result: ScenarioResult, scene: Scene | None, trials: Sequence[TrialDetail]) -> Markup:
    name = name_of(result)
    detailed = {trial.number for trial in trials}
    return el(
        "section",
        el("h2", f"{result.scenario} on {result.target}", badge(result.verdict)),
        el(
            "p",
            result.target_version,
            "; for comparison" if result.reference else "",
            class_="soft",
        ),
        el("p", f"Must hold: {result.must_hold}.") if result.must_hold else None,
        el("p", _counts(result), class_="note"),
        el("p", f"Unsynced data: {power_cut_summary(result.power_cuts)}.") if result.power_cuts else None,
        _checks(result, detailed),
        trend_charts(result.trends),
        _times(result, scene),
        _overview(scene, detailed) if scene else None,
        _trials(scene, trials) if scene else None,
        class_="scenario",
        id=anchor("s", name),
    )


def _counts(result: ScenarioResult) -> str:
    trials = f"{counted(result.trials, 'trial')}; " if result.trials else ""
    text = (
        f"{trials}{result.acknowledged:,} writes acknowledged, {result.refused:,} certainly not executed, "
        f"{result.unknown:,} with an unknown outcome; {result.read_back:,} read back on every node."
    )
    if result.resolution_ms is not None:
        text += f" Undisturbed traffic paused for up to {duration(result.resolution_ms)}"
        text += (
            f", and the lab's own event loop stalled for up to {duration(result.stall_ms)}." if result.stall_ms else "."
        )
    return text


def _checks(result: ScenarioResult, detailed: set[int]) -> Markup:
    name = name_of(result)
    rows = [_check(check, name, detailed) for check in result.checks]
    return join(
        [
            el("h3", "Checks"),
            el("div", table(("check", "verdict", "measured", "limit"), rows), class_="checks")
            if rows
            else el("p", "Nothing was checked.", class_="empty"),
        ]
    )


def _check(check: Check, name: str, detailed: set[int]) -> Markup:
    findings = None
    if check.verdict is not Verdict.PASS or check.findings:
        findings = finding_list(check, name, detailed)
    return el(
        "tr",
        el("th", check.name, scope="row"),
        el("td", badge(check.verdict)),
        el("td", check.measured, findings, data_l="measured"),
        el("td", check.threshold, data_l="limit"),
        id=anchor("c", name, check.name),
    )


def _times(result: ScenarioResult, scene: Scene | None) -> Markup | None:
    measured = {metric: result.distributions[metric] for metric in in_order(result.distributions)}
    measured = {metric: values for metric, values in measured.items() if values}
    if not measured:
        return None
    head = ("time", "values", "shortest", "median", "p99", "longest", "limit")
    rows = []
    for metric, values in measured.items():
        summary = summarize(values)
        limit = limit_ms(scene, metric)
        p99 = duration(summary.p99) + (" *" if summary.p99_is_maximum else "")
        cells = (f"{summary.n:,}", *map(duration, (summary.minimum, summary.p50)), p99, duration(summary.maximum))
        cells = (*cells, duration(limit) if limit is not None else "–")
        named = zip(head[1:], cells, strict=True)
        columns = [el("td", cell, class_="num", data_l=column) for column, cell in named]
        rows.append(el("tr", el("th", metric_label(metric), scope="row"), columns))
    star = any(summarize(values).p99_is_maximum for values in measured.values())
    return join(
        [
            el("h3", "Times"),
            el("div", table(head, rows, numeric=range(1, 7)), class_="times"),
            el("p", "* fewer than 100 values: the nearest-rank p99 is the maximum.", class_="note") if star else None,
        ]
    )


def _overview(scene: Scene, detailed: set[int]) -> Markup:
    begin_ns, end_ns = scene.view.span_ns
    heading = el("h3", "Over time")
    if end_ns <= begin_ns:
        return join([heading, el("p", "No operation and no event was recorded.", class_="empty")])
    name = scene.view.name
    faults = sum(window.fault for window in scene.windows)
    chart, narrow = _both_widths(
        scene,
        TimeRange(begin_ns, end_ns, begin_ns),
        name=f"{name} over time",
        summary=f"{len(scene.view.attempts):,} operations in {duration((end_ns - begin_ns) / 1e6)}, {faults} faults.",
        ok_limit=OVERVIEW_DOTS,
        links={number: anchor("t", name, number) for number in detailed},
    )
    numbers = " Numbers above are trials." if scene.rounds else ""
    caption = f"Shaded: from each fault until its window closes.{numbers} " + _caption(chart)
    figure = el("figure", drawing(chart.svg, narrow.svg, f"Chart of {name}"), el("figcaption", caption))
    return join([heading, LEGEND, figure])


def _both_widths(
    scene: Scene, stretch: TimeRange, *, name: str, summary: str, ok_limit: int, links: Mapping[int, str]
) -> tuple[Chart, Chart]:
    """Draw a chart for wide screens, and one with fewer dots for phones."""
    fewer = round(ok_limit * NARROW / WIDTH)
    return (
        draw(scene, stretch, name=name, summary=summary, ok_limit=ok_limit, links=links),
        draw(scene, stretch, name=name, summary=summary, ok_limit=fewer, links=links, width=NARROW),
    )


def _caption(chart: Chart) -> str:
    drawn = chart.drawn
    total = drawn.ok_total + drawn.others_total
    text = f"{chart.operations:,} operations"
    if total < chart.operations:
        text += f", {total:,} distinct dots"
    if drawn.ok_drawn < drawn.ok_total:
        text += (
            f"; {drawn.ok_drawn:,} of {drawn.ok_total:,} acknowledged operations are drawn, including the fastest and "
            "slowest of each interval"
        )
    if drawn.others_drawn < drawn.others_total:
        text += f"; {drawn.others_drawn:,} of {drawn.others_total:,} other operations are drawn, thinned the same way"
    elif drawn.others_total:
        text += "; all failed and unknown operations are drawn"
    return text + "."


def _trials(scene: Scene, trials: Sequence[TrialDetail]) -> Markup | None:
    if not scene.rounds:
        return None
    missing = len(scene.rounds) - len(trials)
    note = None
    if missing:
        note = (
            f"{missing} of {len(scene.rounds)} trials cannot be opened, to keep this file small. Trials mentioned in a "
            "finding and those with the longest, median and shortest outage have priority. All are in the evidence."
        )
    told_in_full = {trial.number: trial.html for trial in trials}
    every = [told_in_full.get(shown.number) or _untold(shown) for shown in scene.rounds]
    return join(
        [
            el("h3", "Trials"),
            el(
                "p",
                "Each row shows the longest time without an acknowledged write. Open a trial for details.",
                class_="note",
            ),
            el("p", note, class_="note") if note else None,
            el("div", every, class_="trials"),
        ]
    )


def _legend() -> Markup:
    marks: Iterable[tuple[str, str, str]] = (
        ("o", "M7 6h0", "acknowledged"),
        ("f", "M4.5 3.5l5 5m0-5l-5 5", "certainly not executed"),
        ("u", "M7 3l3 5.2h-6z", "outcome unknown"),
        ("mf", "M3 3h8l-4 7z", "fault"),
        ("m", "M4 2.5l7 7m0-7l-7 7", "process ended"),
        ("m", "M4 1.5l7 4.5l-7 4.5z", "started or resumed"),
    )
    items: list[Child] = [
        el("li", el("svg", el("path", class_=class_, d=path), viewBox="0 0 14 12", aria_hidden="true"), text)
        for class_, path, text in marks
    ]
    items.append(
        el(
            "li",
            el(
                "svg",
                trusted('<rect class="w" x="1" y="1" width="12" height="10"/>'),
                viewBox="0 0 14 12",
                aria_hidden="true",
            ),
            "fault window",
        )
    )
    return el("ul", items, class_="legend")


LEGEND = _legend()


def detailed_numbers(told_by_scenario: Mapping[str, Sequence[TrialDetail]]) -> dict[str, set[int]]:
    """Return, for each scenario, the numbers of the trials that have a detail view."""
    return {name: {trial.number for trial in trials} for name, trials in told_by_scenario.items()}
