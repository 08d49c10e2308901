"""Each alert and each finding of `plasma doctor` has a runbook, and each runbook has an alert or a finding."""

import ast
import re
from pathlib import Path

from plasmacloud.cli.status.screen import advice_lines
from plasmacloud.cluster.monitoring import ALERTS, RUNBOOKS
from plasmacloud.operations import health
from plasmacloud.operations.health.advice import _ALARM_REMEDIES
from plasmacloud.operations.health.causes import _RULES
from plasmacloud.operations.health.doctor_checks import DoctorInputs, run_checks

PAGE = Path(__file__).parents[2] / RUNBOOKS


def runbooks_of_findings():
    for file in Path(health.__path__[0]).glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Advice":
                given = {keyword.arg: keyword.value for keyword in node.keywords}
                assert "runbook" in given, f"{file.name}:{node.lineno} names no runbook"
                if (file.name, ast.unparse(given["runbook"])) == ("advice.py", "runbook"):
                    yield from (runbook for _, runbook in _ALARM_REMEDIES.values())
                elif file.name == "causes.py":
                    yield from (runbook for _, runbook, _ in _RULES.values())
                else:
                    yield given["runbook"].value


def test_the_runbooks_match_the_alerts_and_findings():
    sections = {title.lower().replace(" ", "-") for title in re.findall(r"(?m)^### (.*)", PAGE.read_text())}
    assert sections == {*runbooks_of_findings(), *(alert.name.lower() for alert in ALERTS)}


def test_a_finding_is_printed_with_its_runbook():
    lines = list(advice_lines(run_checks(DoctorInputs(now_s=0)), runbooks=True))
    assert lines[-1] == "    runbook: docs/protect/monitoring-and-runbooks.md#no-store-backup"
