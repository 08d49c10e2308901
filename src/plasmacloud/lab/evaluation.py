"""Evaluation of one scenario: from its evidence directory to a verdict, for new and old runs alike."""

from pathlib import Path

import msgspec

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.power_cut_totals import check_writes_tracked, total_power_cuts
from plasmacloud.lab.engine.recorder import Record, load_record
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.suite import WriteCounts, count_from
from plasmacloud.lab.registry.scenarios import find_scenario
from plasmacloud.lab.registry.suites import JUDGED_SUITES
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.events import Stopped


def judge_directory(directory: Path) -> ScenarioResult:
    """Load and evaluate the evidence of one scenario. Raises `UnreadableEvidence` if it cannot be loaded."""
    return judge_record(load_record(directory), directory)


def judge_record(record: Record, directory: Path) -> ScenarioResult:
    """Evaluate loaded evidence. Suites read their additional files from ``directory``."""
    case = Case(record)
    suite = JUDGED_SUITES.get(case.plan.scenario)
    if suite is not None:
        checks = suite.judge(case, directory)
        times = {name: values for name, values in suite.distributions(case, directory).items() if values}
        judged = _judgement(case, suite.must_hold, checks, suite.verdict(checks), times, suite.counts(case, directory))
        return msgspec.structs.replace(
            judged,
            degraded=suite.degraded(case, directory),
            trends=suite.trends(case, directory),
            **suite.totals(case, directory),
        )
    scenario = find_scenario(case.plan.scenario)
    checks = scenario.judge(case)
    verdict = combine(check.verdict for check in checks)
    return _judgement(case, scenario.must_hold, checks, verdict, scenario.distributions(case), count_from(case))


def _judgement(
    case: Case,
    must_hold: str,
    checks: list[Check],
    verdict: Verdict,
    distributions: dict[str, list[float]],
    writes: WriteCounts,
) -> ScenarioResult:
    if untracked := check_writes_tracked(case.record.events):
        checks, verdict = [*checks, untracked], combine([verdict, untracked.verdict])
    return ScenarioResult(
        target=case.plan.target,
        target_version=case.plan.target_version,
        scenario=case.plan.scenario,
        must_hold=must_hold,
        shortened=case.plan.shortened,
        reference=case.plan.reference,
        verdict=verdict,
        interrupted=any(isinstance(e, Stopped) and e.cause == "user" for e in case.record.events),
        trials=sum(trial.complete for trial in case.trials),
        acknowledged=writes.acknowledged,
        refused=writes.refused,
        unknown=writes.unknown,
        lost=writes.lost,
        read_back=writes.read_back,
        resolution_ms=case.cadence_before_faults_ms(),
        stall_ms=case.longest_stall_ms(),
        checks=checks,
        distributions={name: [round(v, 3) for v in values] for name, values in distributions.items()},
        faults=sum(len(trial.faults) for trial in case.trials),
        power_cuts=total_power_cuts(case.record.events),
    )
