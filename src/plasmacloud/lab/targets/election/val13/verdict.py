"""Computes VAL13's overall verdict and Gate C from the verdicts of the ten checks.

PASS means that all ten pass. FAIL means that 03, 04 or 09 fails. PARTIAL means that 03, 04, 06, 07 and 09 pass. In the
remaining cases, 06 or 07 did not pass or a check could not be evaluated. The verdict is then FAIL if a violation was
observed, and INCONCLUSIVE otherwise.
"""

from collections.abc import Mapping

import msgspec

from plasmacloud.lab.targets.election.val13.names import CHECKS
from plasmacloud.verify.checks import Verdict

DECISIVE = ("VAL13-03", "VAL13-04", "VAL13-09")
REQUIRED = ("VAL13-03", "VAL13-04", "VAL13-06", "VAL13-07", "VAL13-09")
GATE_C = ("VAL13-03", "VAL13-09", "VAL13-04")


class Ruling(msgspec.Struct, frozen=True):
    """An overall verdict and the checks that caused it."""

    verdict: Verdict
    reason: str


def rule(found: Mapping[str, Verdict]) -> Ruling:
    """Return the overall verdict of the ten checks. A missing check counts as INCONCLUSIVE."""
    judged = {identifier: found.get(identifier, Verdict.INCONCLUSIVE) for identifier in CHECKS}
    open_ = [identifier for identifier, verdict in judged.items() if verdict is not Verdict.PASS]
    failed = [identifier for identifier, verdict in judged.items() if verdict is Verdict.FAIL]
    if not open_:
        return Ruling(Verdict.PASS, "all ten checks pass")
    not_passed = f"not PASS: {', '.join(f'{each} ({judged[each].value})' for each in open_)}"
    decisive = [identifier for identifier in failed if identifier in DECISIVE]
    if decisive:
        return Ruling(Verdict.FAIL, f"{', '.join(decisive)} failed; {not_passed}")
    if all(judged[identifier] is Verdict.PASS for identifier in REQUIRED):
        return Ruling(Verdict.PARTIAL, f"{', '.join(REQUIRED)} pass; {not_passed}")
    return Ruling(Verdict.FAIL if failed else Verdict.INCONCLUSIVE, not_passed)


def gate_c(found: Mapping[str, Verdict]) -> bool:
    """Return whether Gate C passes: both failovers took at most 5000 ms and no data was lost."""
    return all(found.get(identifier) is Verdict.PASS for identifier in GATE_C)
