"""The text form of a report, for the terminal and report.txt: banner, tables and footnotes."""

from collections.abc import Sequence

from rich import box
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.measure import Measurement
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from plasmacloud.base.printable import without_commands
from plasmacloud.lab.engine.evidence import RunInfo
from plasmacloud.lab.engine.metrics import PARTS, in_order, metric_label
from plasmacloud.lab.engine.power_cut_totals import summary as power_cut_summary
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.registry.suites import headlines
from plasmacloud.lab.report.comparison import Change, Comparison
from plasmacloud.lab.report.verdict_box import passed_scenarios, untested
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.statistics import max_coverage, summarize

STYLES = {
    Verdict.PASS: "green",
    Verdict.PARTIAL: "yellow",
    Verdict.INCONCLUSIVE: "yellow",
    Verdict.VOID: "magenta",
    Verdict.FAIL: "red",
}
_SHOWN_FINDINGS = 5
_ANY_WIDTH = 500


def milliseconds(value: float) -> str:
    """Format milliseconds with about three significant digits: ``0.84``, ``12.3``, ``1363``."""
    if value >= 100:
        return f"{value:.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def verdict_text(verdict: Verdict) -> Text:
    return Text(verdict.value, style=f"bold {STYLES[verdict]}")


def banner(run: RunInfo, verdict: Verdict, interrupted: bool, results: Sequence[ScenarioResult]) -> RenderableType:
    """Render the overall result in a box, excluding reference results."""
    results = [result for result in results if not result.reference]
    acknowledged = sum(result.acknowledged for result in results)
    lost = sum(result.lost for result in results)
    faults = sum(result.injected for result in results)
    head = Text(f"{verdict.value}{'  (INTERRUPTED)' if interrupted else ''}", style=f"bold {STYLES[verdict]}")
    line = (
        f"{passed_scenarios(run, results)}, {faults} faults injected, "
        f"{acknowledged:,} acknowledged writes, {lost:,} lost"
    )
    first = [Text(text, style="bold") for text, _ in headlines(results)]
    gaps = [Text(text, style=STYLES[Verdict.INCONCLUSIVE]) for text in untested(run, results)]
    return Panel(Group(*first, head, Text(line), *gaps), border_style=STYLES[verdict], box=box.ROUNDED, expand=True)


_COLUMNS = ("trials", "acked", "lost", "outage p50", "p99", "max (ms)")
_LEFT_OUT = ((), ("trials", "p99"), ("trials", "p99", "acked", "outage p50"))
"""The columns to drop on increasingly narrow terminals, because a truncated number would be misleading."""


class SummaryTable:
    """A table with one row per scenario, grouped by target. Below 80 terminal columns it drops some columns."""

    def __init__(self, results: Sequence[ScenarioResult]) -> None:
        self._results = results

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for left_out in _LEFT_OUT:
            table = self._table([name for name in _COLUMNS if name not in left_out])
            if Measurement.get(console, options.update(max_width=_ANY_WIDTH), table).maximum <= options.max_width:
                break
        yield table

    def _table(self, columns: Sequence[str]) -> Table:
        table = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 1), collapse_padding=True)
        for name in ("scenario", "verdict"):
            table.add_column(name, no_wrap=True)
        for name in columns:
            table.add_column(name, justify="right", no_wrap=True)
        target = None
        for result in self._results:
            if result.target != target:
                target = result.target
                table.add_row(Text(f"{target} (for comparison)" if result.reference else target, style="bold"))
            cells = _cells(result)
            table.add_row(f" {result.scenario}", verdict_text(result.verdict), *(cells[name] for name in columns))
        return table


def _cells(result: ScenarioResult) -> dict[str, RenderableType]:
    times = result.distributions.get("rto_ms")
    summary = summarize(times) if times else None
    return {
        "trials": str(result.trials) if result.trials else "-",
        "acked": f"{result.acknowledged:,}",
        "lost": Text(f"{result.lost:,}", style="red" if result.lost else ""),
        "outage p50": milliseconds(summary.p50) if summary else "-",
        "p99": milliseconds(summary.p99) + ("*" if summary.p99_is_maximum else "") if summary else "-",
        "max (ms)": milliseconds(summary.maximum) if summary else "-",
    }


def comparison_table(results: Sequence[ScenarioResult]) -> Table | None:
    """Render the targets side by side, for the scenarios that ran on more than one."""
    by_scenario: dict[str, dict[str, ScenarioResult]] = {}
    for result in results:
        by_scenario.setdefault(result.scenario, {})[result.target] = result
    shared = {name: each for name, each in by_scenario.items() if len(each) > 1}
    if not shared:
        return None
    targets = list(dict.fromkeys(result.target for result in results if result.scenario in shared))
    table = Table(
        box=box.SIMPLE_HEAD,
        pad_edge=False,
        padding=(0, 1),
        collapse_padding=True,
        title="Side by side: p50 / max (ms)",
        title_justify="left",
    )
    table.add_column("scenario", no_wrap=True)
    table.add_column("time", no_wrap=True)
    for target in targets:
        table.add_column(target, justify="right", no_wrap=True)
    for scenario, each in shared.items():
        first = True
        for key in in_order(key for result in each.values() for key in result.distributions):
            cells = [_p50_and_maximum(each[target], key) if target in each else "" for target in targets]
            if any(cells):
                label = f"  {metric_label(key)}" if key in PARTS else metric_label(key)
                table.add_row(scenario if first else "", label, *cells)
                first = False
    return table


def _p50_and_maximum(result: ScenarioResult, key: str) -> str:
    values = result.distributions.get(key)
    if not values:
        return ""
    summary = summarize(values)
    if summary.n == 1:
        return milliseconds(summary.maximum)
    return f"{milliseconds(summary.p50)} / {milliseconds(summary.maximum)}"


def render_comparison(comparison: Comparison, earlier: str) -> RenderableType:
    """Summarize the changes since the baseline run. The full comparison is in report.html."""
    lines: list[RenderableType] = [Text(f"Compared with {earlier}", style="bold")]
    for change in comparison.verdicts:
        before, after = (v.value if v else "absent" for v in (change.before, change.after))
        lines.append(Text(f"  {change.name}{' ' if change.check else ''}{change.check}: {before} -> {after}"))
    if not comparison.verdicts:
        lines.append(Text("  no verdict changed"))
    if comparison.only_before:
        lines.append(Text(f"  only in the earlier run: {', '.join(comparison.only_before)}", style="dim"))
    if comparison.only_after:
        lines.append(Text(f"  only in this run: {', '.join(comparison.only_after)}", style="dim"))
    for time in comparison.times:
        if time.change in (Change.SLOWER, Change.FASTER) and time.before and time.after:
            p50, n = (milliseconds(s.p50) for s in (time.before, time.after)), f"{time.before.n} and {time.after.n}"
            lines.append(
                Text(f"  {time.name} {time.metric}: {time.change.value}, p50 {' -> '.join(p50)} ms ({n} values)")
            )
    few = sum(time.change is Change.TOO_FEW for time in comparison.times)
    alike = sum(time.change is Change.ALIKE for time in comparison.times)
    lines.append(Text(f"  no difference shown in {alike} other distributions; too few values in {few}", style="dim"))
    lines += [Text(f"  {fact}: {before} -> {after}", style="dim") for fact, before, after in comparison.circumstances]
    return Group(*lines)


def findings(results: Sequence[ScenarioResult], limit: int = _SHOWN_FINDINGS) -> list[RenderableType]:
    """List every check that did not pass, with its findings."""
    lines: list[RenderableType] = []
    for result in results:
        severity = [*Verdict].index
        worst_first = sorted(result.checks, key=lambda check: severity(check.verdict), reverse=True)
        bad = [check for check in worst_first if check.verdict is not Verdict.PASS]
        if not result.acknowledged and result.verdict is Verdict.FAIL:
            bad = [check for check in bad if check.verdict is Verdict.FAIL]  # The other checks only repeat that.
        for check in bad:
            measured = without_commands(check.measured)
            head = Text.assemble(
                verdict_text(check.verdict), f" {result.target}/{result.scenario} {check.name}: {measured}"
            )
            lines.append(Text.assemble(head, f" (threshold: {check.threshold})"))
            lines += [Text(f"    {without_commands(finding)}") for finding in check.findings[:limit]]
            if len(check.findings) > limit:
                lines.append(Text(f"    ... {len(check.findings) - limit} more lines in report.txt"))
    return lines


def footnotes(run: RunInfo, results: Sequence[ScenarioResult], not_run: Sequence[str]) -> list[RenderableType]:
    """Return the notes that explain the limits of the measurements."""
    notes: list[str] = []
    sizes = {len(result.distributions["rto_ms"]) for result in results if result.distributions.get("rto_ms")}
    if sizes and min(sizes) < 100:
        bounds = ", ".join(f"of {n}: {max_coverage(n):.0%}" for n in sorted(sizes, reverse=True))
        notes.append(
            "* below 100 trials the nearest-rank p99 is the maximum; with 95 % confidence, the maximum of n trials "
            f"bounds this share of such faults: {bounds}"
        )
    resolution = max((result.resolution_ms for result in results if result.resolution_ms is not None), default=None)
    if resolution is not None:
        stall = max(result.stall_ms for result in results)
        late = f"; the lab's own event loop stalled for up to {stall:.0f} ms" if stall else ""
        notes.append(
            f"outage: longest time without an acknowledged write around the fault; "
            f"undisturbed traffic paused for up to {resolution:.1f} ms{late}"
        )
    notes += [
        f"{r.target}/{r.scenario}: {without_commands(power_cut_summary(r.power_cuts))}" for r in results if r.power_cuts
    ]
    failed = [f"{r.target}/{r.scenario}" for r in results if r.reference and r.verdict is not Verdict.PASS]
    if failed:
        notes.append(f"for comparison only, not part of the verdict: {', '.join(failed)}")
    notes += list(dict.fromkeys(result.shortened for result in results if result.shortened))
    notes += map(without_commands, run.coverage.remarks)
    if not_run:
        notes.append(f"not run: {', '.join(not_run)}")
    return [Text(note, style="dim") for note in notes]


def environment(run: RunInfo) -> list[RenderableType]:
    """Describe the environment of the run in a few lines."""
    return [
        Text(f"started   {run.started}   seed {run.seed}"),
        Text(f"command   {' '.join(run.command)}"),
        Text(f"code      plasmacloud {run.plasmacloud}, commit {run.commit}"),
        Text(f"machine   {run.cpu_count} CPUs ({run.cpu_model}), {run.memory_mib} MiB, load {run.load_average:g}"),
        Text(f"system    {run.kernel} {run.machine}, {run.python}, data on {run.file_system}"),
    ]


def render_summary(
    run: RunInfo, verdict: Verdict, interrupted: bool, not_run: Sequence[str], results: Sequence[ScenarioResult]
) -> RenderableType:
    parts: list[RenderableType] = [banner(run, verdict, interrupted, results), SummaryTable(results)]
    comparison = comparison_table(results)
    if comparison is not None:
        parts.append(comparison)
    problems = findings(results)
    if problems:
        parts += [*problems, Text()]
    return Group(*parts, *footnotes(run, results, not_run))


def render_full(
    run: RunInfo, verdict: Verdict, interrupted: bool, not_run: Sequence[str], results: Sequence[ScenarioResult]
) -> RenderableType:
    """Render report.txt: the summary, the environment, and every check of every scenario."""
    parts: list[RenderableType] = [
        Text("PlasmaCloud HA validation lab"),
        *environment(run),
        Text(),
        banner(run, verdict, interrupted, results),
        SummaryTable(results),
    ]
    comparison = comparison_table(results)
    if comparison is not None:
        parts.append(comparison)
    parts += footnotes(run, results, not_run)
    for result in results:
        parts += [Text(), *_scenario_section(result)]
    return Group(*parts)


def _scenario_section(result: ScenarioResult) -> list[RenderableType]:
    parts: list[RenderableType] = [
        Text(f"{result.target} / {result.scenario}: {result.verdict.value}", style="bold"),
        Text(f"  {result.must_hold}"),
        Text(
            f"  {result.target_version}; {result.acknowledged:,} writes acknowledged, {result.refused:,} not executed, "
            f"{result.unknown:,} with unknown outcome; {result.read_back:,} verified on every node"
        ),
    ]
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in ("check", "verdict", "measured", "threshold"):
        table.add_column(name, overflow="fold")
    for check in result.checks:
        measured = Text(without_commands(check.measured))
        table.add_row(Text(check.name), verdict_text(check.verdict), measured, Text(check.threshold))
    parts.append(table)
    for key in in_order(result.distributions):
        values = result.distributions[key]
        if values:
            parts.append(Text(f"  {key}: {_line(values)}"))
    for check in result.checks:
        if check.findings:
            parts.append(Text(f"  {check.name}:"))
            parts += [Text(f"    {without_commands(finding)}") for finding in check.findings]
    return parts


def _line(values: Sequence[float]) -> str:
    summary = summarize(values)
    text = (
        f"n {summary.n}, min {milliseconds(summary.minimum)}, p50 {milliseconds(summary.p50)}, "
        f"p99 {milliseconds(summary.p99)}{'*' if summary.p99_is_maximum else ''}, max {milliseconds(summary.maximum)}"
    )
    if 1 < summary.n <= 40:
        text += f"  [{' '.join(milliseconds(value) for value in values)}]"
    return text
