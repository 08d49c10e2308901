"""Runs schedules on real processes for somebody who makes them shorter, and keeps the evidence of the last failure."""

import shutil
from pathlib import Path
from typing import Final

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import Judgement
from plasmacloud.lab.live_display import PlainDisplay
from plasmacloud.lab.runner import prepare_directory, run_plans
from plasmacloud.lab.scenarios.storm.planned_schedule import with_schedule
from plasmacloud.lab.scenarios.storm.schedule import Schedule
from plasmacloud.verify.checks import Verdict

_RUNS: Final = "run-"


class Interrupted(Exception):
    """The user has ended a run, and wants no other."""


def failed_checks(result: Judgement) -> frozenset[str]:
    """In what a storm failed."""
    return frozenset(check.name for check in result.checks if check.verdict is Verdict.FAIL)


class RealRuns:
    """One plan with ever other schedules. A run fails when it fails in a check in which the first failure did.

    ``wanted``: those checks, if that is known already. ``evidence``: of the last failure; older evidence is removed.
    """

    def __init__(self, plan: ScenarioPlan, root: Path, display: PlainDisplay, wanted: frozenset[str]) -> None:
        self.wanted = wanted
        self.evidence: Path | None = None
        self.count = 0
        self._plan = plan
        self._root = root
        self._display = display

    def run(self, schedule: Schedule) -> bool:
        """Run it once; whether it failed. Raises `Interrupted`."""
        self.count += 1
        directory = self._root / f"{_RUNS}{self.count:03d}"
        prepare_directory(directory)
        report = run_plans([with_schedule(self._plan, schedule)], directory, self._plan.seed, self._display).report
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
