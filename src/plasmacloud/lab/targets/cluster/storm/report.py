"""Turns the observations of a cluster storm into checks, a coverage table and one short schedule for each failure.

For each violated rule, ``failures/RULE.jsonl`` has the steps of one round up to the violation. `plasma lab replay` runs
such a file, which can therefore serve as a regression test.
"""

from collections import Counter
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from plasmacloud.lab.scenarios.storm.schedule import encode
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.journal import PROPERTIES, Finding, Observations
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS
from plasmacloud.lab.targets.cluster.storm.schedule import ClusterSchedule
from plasmacloud.verify.checks import Check, Verdict, shorten

COVERAGE: Final = "coverage.txt"


def judge_properties(observations: Observations, suite: str = "cluster-storm") -> list[Check]:
    """Return one check for each violated rule, and one for each property without a violation."""
    checks = []
    for name in PROPERTIES:
        failures = {rule: it for rule, it in _by_rule(observations).items() if rule.startswith(f"{name}/")}
        for rule, findings in failures.items():
            lines = shorten([f"round {each.round}, step {each.steps}: {each.text}" for each in findings])
            advice = f"to minimize it: plasma lab shrink EVIDENCE/{suite}/{_failure_file(rule)}"
            checks.append(Check(rule, Verdict.FAIL, f"violations: {len(findings)}", "none", (*lines, advice)))
        if not failures:
            count = observations.comparisons.get(name, 0)
            checks.append(Check(name, Verdict.PASS if count else Verdict.INCONCLUSIVE, f"held in {count} tests", "all"))
    return checks


def judge_coverage(observations: Observations) -> Check:
    """Summarize the coverage. A storm in which the cluster has refused every operation proves nothing."""
    executions = observations.executions
    completed = sum(each.completed for each in executions)
    pairs = {(each.operation, fault) for each in executions for fault in each.faults}
    measured = f"{completed} of {len(executions)} operations completed; {len(pairs)} pairs with faults in {COVERAGE}"
    return Check("coverage", Verdict.VOID if executions and not completed else Verdict.PASS, measured, "any")


def write_reports(directory: Path, schedule: ClusterSchedule, observations: Observations) -> None:
    """Write the coverage table, and for each violated rule the shortest beginning of a round that led to it."""
    (directory / COVERAGE).write_text(_coverage_table(observations), encoding="utf-8")
    for rule, findings in _by_rule(observations).items():
        finding = min(findings, key=lambda each: each.steps)
        steps = schedule.rounds[finding.round - 1]
        header = replace(schedule.header, finding=rule, equipped_for=tuple(sorted(schedule.kinds_in(steps))))
        shortened = ClusterSchedule(header, ()).with_faults(steps[: finding.steps or None])
        file = directory / _failure_file(rule)
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"# {' '.join(finding.text.split())}\n{encode(shortened)}", encoding="utf-8")


def _by_rule(observations: Observations) -> dict[str, list[Finding]]:
    rules: dict[str, list[Finding]] = {}
    for finding in observations.findings:
        rules.setdefault(finding.rule, []).append(finding)
    return rules


def _failure_file(rule: str) -> str:
    return f"failures/{rule.replace('/', '-')}.jsonl"


def _coverage_table(observations: Observations) -> str:
    lines = [f"{'OPERATION':24}RUNS  COMPLETED  FAULTS IN EFFECT"]
    for name in sorted(OPERATIONS):
        runs = [each for each in observations.executions if each.operation == name]
        faults = sorted(Counter(fault for each in runs for fault in each.faults).items())
        listed = ", ".join(f"{fault} ({count})" for fault, count in faults)
        lines.append(f"{name:24}{len(runs):4}  {sum(each.completed for each in runs):9}  {listed}".rstrip())
    unused = FAULTS.keys() - {fault for each in observations.executions for fault in each.faults}
    return "\n".join([*lines, "", f"Faults that met no operation: {', '.join(sorted(unused)) or 'none'}", ""])
