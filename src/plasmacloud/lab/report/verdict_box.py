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
    """Return a line with the cause and the remedy for each omitted scenario and each incomplete power cut."""
    lines = [str(omission) for omission in run.coverage.omitted]
    lines += [
        f"{result.target}/{result.scenario} did not test the loss of unsynced data: {check.findings[0]}."
        for result in results
        for check in result.checks
        if check.name == TRACKING_CHECK
    ]
    return [without_commands(line) for line in lines]
