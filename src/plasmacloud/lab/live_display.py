"""Progress output of a run: a live table on a terminal, and one line per step otherwise.

Drawing takes time from the measuring process, so it happens only a few times per second and never in a thread.
"""

import textwrap
import time
from collections.abc import Sequence

from rich.console import Console
from rich.live import Live
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.power_cut_totals import short_summary
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.report.tables import milliseconds, verdict_text
from plasmacloud.verify.statistics import summarize

TICK_S = 0.25
SIGN_OF_LIFE_S = 60.0


def outcome_line(result: ScenarioResult) -> str:
    parts = []
    times = result.distributions.get("rto_ms")
    if times:
        summary = summarize(times)
        parts.append(
            f"outage p50 {milliseconds(summary.p50)} ms, max {milliseconds(summary.maximum)} ms, {summary.n} trials"
        )
    formed = result.distributions.get("formation_ms")
    if formed:
        parts.append(f"formed in {milliseconds(formed[0])} ms")
    parts.append(f"{result.acknowledged:,} writes, {result.lost:,} lost")
    if result.power_cuts is not None:
        parts.append(short_summary(result.power_cuts))
    return "; ".join(parts)


def short_line(result: ScenarioResult) -> str:
    """Summarize the result of a scenario for a narrow column."""
    lost = f"{result.lost:,} of {result.acknowledged:,} lost"
    times = result.distributions.get("rto_ms")
    if not times:
        return lost
    summary = summarize(times)
    return f"{lost}, {milliseconds(summary.p50)} ms (max {milliseconds(summary.maximum)})"


def progress_line(rig: AnyRig) -> str:
    """Describe the progress of the running scenario."""
    trial = f"trial {rig.progress.trial}/{rig.plan.trials}  " if rig.plan.trials > 1 and rig.progress.trial else ""
    if rig.progress.trial > rig.plan.trials:  # The scenario runs for a given time.
        trial = f"trial {rig.progress.trial}  "
    writes = f"{rig.workload.acknowledged:,} writes"
    return f"{trial}{rig.progress.doing}  {writes}"


class PlainDisplay:
    """Progress output for files and pipes: a line when a scenario starts or ends, and one per minute in between."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._began = 0.0
        self._told = 0.0

    def open(self, plans: Sequence[ScenarioPlan]) -> None:
        self._total, self._number = len(plans), 0

    def begin(self, plan: ScenarioPlan) -> None:
        self._number += 1
        self._began = self._told = time.monotonic()
        trials = f", {plan.trials} trials" if plan.trials > 1 else ""
        self._print(f"[{self._number}/{self._total}] {plan.target} {plan.scenario}{trials} ...")

    def tick(self, rig: AnyRig) -> None:
        """Report progress. The runner calls this a few times per second."""
        self._print_results(rig)
        now = time.monotonic()
        if now >= self._told + SIGN_OF_LIFE_S:
            self._told = now
            self._print(f"      {now - self._began:.0f} s  {progress_line(rig)}")

    def end(self, result: ScenarioResult) -> None:
        took = time.monotonic() - self._began
        self._print(f"      {result.verdict.value}  {outcome_line(result)}  ({took:.1f} s)")

    def close(self) -> None:
        """Report the end of the run."""

    def _print_results(self, rig: AnyRig) -> None:
        while rig.progress.results:
            self._print(textwrap.indent(rig.progress.results.pop(0), "      "))
            self._told = time.monotonic()

    def _print(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)


class QuietDisplay(PlainDisplay):
    """Prints only the once-a-minute progress line, for callers that report results themselves."""

    def begin(self, plan: ScenarioPlan) -> None:
        self._began = self._told = time.monotonic()

    def end(self, result: ScenarioResult) -> None:
        pass


class LiveDisplay(PlainDisplay):
    """Progress output for a terminal: a table of all scenarios, with a spinner on the running one."""

    def open(self, plans: Sequence[ScenarioPlan]) -> None:
        self._plans = list(plans)
        self._results: dict[int, ScenarioResult] = {}
        self._at = -1
        self._now = Text()
        self._spinner = Spinner("dots")
        self._live = Live(self._table(), console=self._console, auto_refresh=False, transient=True)
        self._live.start()

    def begin(self, plan: ScenarioPlan) -> None:
        self._at += 1
        self._now = Text("starting")
        self._began = time.monotonic()
        self._draw()

    def tick(self, rig: AnyRig) -> None:
        self._print_results(rig)
        self._now = Text(f"{progress_line(rig)}  {time.monotonic() - self._began:.0f} s", overflow="ellipsis")
        self._draw()

    def end(self, result: ScenarioResult) -> None:
        self._results[self._at] = result
        self._draw()

    def close(self) -> None:
        self._live.stop()

    def _draw(self) -> None:
        self._live.update(self._table(), refresh=True)

    def _table(self) -> Table:
        table = Table(box=None, show_header=False, expand=True)
        table.add_column(min_width=7, no_wrap=True)
        table.add_column(min_width=max(len(plan.target) for plan in self._plans), no_wrap=True)
        table.add_column(min_width=max(len(plan.scenario) for plan in self._plans), no_wrap=True)
        table.add_column(ratio=1, no_wrap=True, overflow="ellipsis")
        for number, plan in enumerate(self._plans):
            result = self._results.get(number)
            if result is not None:
                table.add_row(verdict_text(result.verdict), plan.target, plan.scenario, short_line(result))
            elif number == self._at:
                table.add_row(self._spinner, plan.target, plan.scenario, self._now)
            else:
                style = "dim"
                table.add_row(Text("-", style), Text(plan.target, style), Text(plan.scenario, style), "")
        return table


def display_for(console: Console) -> PlainDisplay:
    """Return the live table for a terminal, and the plain display otherwise."""
    return LiveDisplay(console) if console.is_terminal else PlainDisplay(console)
