"""The evidence of one case, and the verdict that follows from it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.files import read_optional_lines

FILE: Final = "outcomes.jsonl"


class Outcome(msgspec.Struct):
    """What was measured in one case."""

    case: str
    must_be_named: bool
    stall_threshold: str
    machine: str = ""
    not_run: str = ""
    """Why the fault was not injected."""
    named_s: float | None = None
    statement: str = ""
    """The statement that named the cause, or else the last status."""
    stall_s: float = 0.0
    """The longest time in which any guest had no write acknowledged."""
    restarts: int = 0
    problems: list[str] = []


def judge_outcome(outcome: Outcome, thresholds: Mapping[str, float]) -> Check:
    named_max_s, stall_max_s = thresholds["named_max_s"], thresholds[outcome.stall_threshold]
    wanted = f"named in {named_max_s:g} s, " * outcome.must_be_named + f"stall {stall_max_s:g} s"
    if outcome.not_run:
        verdict = Verdict.FAIL if outcome.problems else Verdict.INCONCLUSIVE
        return Check(outcome.case, verdict, "not run", wanted, (outcome.not_run, *outcome.problems))
    problems, measured = [], f"stall {outcome.stall_s:.1f} s, restarts {outcome.restarts}"
    if outcome.named_s is not None:
        measured = f"named in {outcome.named_s:.1f} s, {measured}"
        if outcome.named_s > named_max_s:
            problems.append(f"the status took more than {named_max_s:g} s to say: {outcome.statement}")
    elif outcome.must_be_named:
        measured = f"not named, {measured}"
        problems.append(f"the status did not name the cause on {outcome.machine}; it said: {outcome.statement}")
    if outcome.stall_s > stall_max_s:
        problems.append(f"a guest wrote nothing for more than {stall_max_s:g} s")
    problems += outcome.problems
    return Check(outcome.case, Verdict.FAIL if problems else Verdict.PASS, measured, wanted, tuple(problems))


def load_outcomes(directory: Path) -> list[Outcome]:
    """Read the outcomes of the finished cases. Raises `UnreadableEvidence`."""
    return read_optional_lines(directory / FILE, Outcome)
