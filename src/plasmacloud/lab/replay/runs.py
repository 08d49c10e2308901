"""Execution of candidate schedules on real processes for the shrinker, keeping the evidence of the last failure."""

import shutil
from pathlib import Path
from typing import Final

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.live_display import PlainDisplay
from plasmacloud.lab.replay.formats import plan_with
from plasmacloud.lab.runner import prepare_directory, run_plans
from plasmacloud.lab.scenarios.storm.schedule import AnySchedule
from plasmacloud.verify.checks import Verdict

_RUNS: Final = "run-"


class Interrupted(Exception):
    """The user interrupted a run, so no further runs should start."""


def failed_checks(result: ScenarioResult) -> frozenset[str]:
    return frozenset(check.name for check in result.checks if check.verdict is Verdict.FAIL)


class ScheduleRunner:
    """Runs one plan with different schedules. A run counts as failed if it fails a check that the first failure did.

    ``wanted`` holds those checks, if they are already known. ``evidence`` is the directory of the last failure; older
    evidence is deleted.
    """

    def __init__(self, plan: ScenarioPlan, root: Path, display: PlainDisplay, wanted: frozenset[str]) -> None:
        self.wanted = wanted
        self.evidence: Path | None = None
        self.count = 0
        self._plan = plan
        self._root = root
        self._display = display

    def run(self, schedule: AnySchedule) -> bool:
        """Run the schedule once and return whether it failed. Raises `Interrupted` if the user stopped it."""
        self.count += 1
        directory = self._root / f"{_RUNS}{self.count:03d}"
        prepare_directory(directory)
        report = run_plans([plan_with(self._plan, schedule)], directory, self._plan.seed, self._display).report
        if report.interrupted or not report.results:
            shutil.rmtree(directory)
            raise Interrupted
        failed = failed_checks(report.results[0])
        self.wanted = self.wanted or failed
        if not failed & self.wanted:
            shutil.rmtree(directory)
            return False
        if self.evidence is not None:
            shutil.rmtree(self.evidence)
        self.evidence = directory
        return True
