"""The checks of the PrismNet suites, as pure functions of the measurements."""

from collections.abc import Iterable, Sequence

from plasmacloud.lab.engine.checks import Case, check_longest
from plasmacloud.lab.targets.prismnet.observations import Measured
from plasmacloud.verify.checks import Check


def time_checks(case: Case, measured: Sequence[Measured], thresholds: Iterable[str]) -> list[Check]:
    """Check each measured time against its ``NAME_max_ms`` threshold. The interruption check is always included."""
    checks = []
    for name in (threshold.removesuffix("_max_ms") for threshold in thresholds):
        values = [(each.trial, each.times_ms[name]) for each in measured if name in each.times_ms]
        if values or name == "interruption":
            checks.append(check_longest(name, values, (), case.plan.threshold(f"{name}_max_ms")))
    return checks


def check_flows(case: Case, measured: Sequence[Measured]) -> Check:
    """Check that no flow passed before a rule allowed it, and that every allowed flow resumed."""
    wrong = [f"trial {each.trial}: {flow} passed before it was allowed" for each in measured for flow in each.early]
    waits = [wait for trial in case.trials for wait in (trial.resumed, trial.caught_up) if wait is not None]
    wrong += [f"trial {wait.trial}: an allowed flow did not resume" for wait in waits if not wait.ok]
    return Check.of("flows", wrong, f"{len(wrong)} violations", "exactly the allowed flows pass")
