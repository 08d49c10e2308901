"""The statements beside a run's verdict, which the terminal, the text report and the HTML report share."""

from collections.abc import Sequence

from plasmacloud.base.printable import without_commands
from plasmacloud.lab.engine.evidence import RunInfo
from plasmacloud.lab.engine.power_cut_totals import TRACKING_CHECK
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Verdict


def passed_scenarios(run: RunInfo, results: Sequence[ScenarioResult]) -> str:
    """Return how many scenarios passed. An omitted scenario counts towards the total, but never as passed."""
    verdicts = {f"{result.target}/{result.scenario}": result.verdict for result in results}
    verdicts |= {omission.name: Verdict.INCONCLUSIVE for omission in run.coverage.omitted}
    return f"{sum(verdict is Verdict.PASS for verdict in verdicts.values())} of {len(verdicts)} scenarios passed"


def untested(run: RunInfo, results: Sequence[ScenarioResult]) -> list[str]:
    """Return a line for each omitted scenario, each incomplete power cut, and each loss count without evidence."""
    lines = [str(omission) for omission in run.coverage.omitted]
    lines += [
        f"{result.target}/{result.scenario} did not test the loss of unsynced data: {check.findings[0]}."
        for result in results
        for check in result.checks
        if check.name == TRACKING_CHECK
    ]
    lines += [
        f"{result.target}/{result.scenario} could not count lost writes, because none were read back from every node."
        for result in results
        if result.verdict is not Verdict.PASS and result.acknowledged and not (result.read_back or result.lost)
    ]
    return [without_commands(line) for line in lines]
