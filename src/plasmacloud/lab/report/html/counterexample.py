"""The counterexample for a non-linearizable history, as drawn by the linearizability checker."""

from pathlib import Path

from plasmacloud.base.markup import Markup, trusted
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import load_record
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.report.html.labels import name_of
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import UnreadableEvidence
from plasmacloud.verify.linearizability_html import fragment

CHECK = "linearizable"


def counterexample(directory: Path, result: ScenarioResult) -> Markup | None:
    """Render the counterexample if the check failed. This repeats the search, which has a step limit."""
    if not any(check.name == CHECK and check.verdict is Verdict.FAIL for check in result.checks):
        return None
    try:
        found = Case(load_record(directory)).registers
    except UnreadableEvidence:
        return None
    if not found.violations():
        return None
    # The checker escapes the observed values, and its output needs only this page's stylesheet.
    return trusted(fragment(found, f"Counterexample: {name_of(result)}"))
