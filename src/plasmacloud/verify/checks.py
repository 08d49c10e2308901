"""Check verdicts, and how several of them combine into one.

``PASS``          the property held, and everything needed to check it was observed;
``PARTIAL``       the mandatory checks of a suite passed but another did not (only if the suite defines this);
``INCONCLUSIVE``  no violation was seen, but the evidence does not prove the property (the fault did not take effect,
                  or a node could not be read);
``VOID``          the experiment was invalid (too little traffic before the fault);
``FAIL``          a violation was observed. This takes precedence over every other verdict.
"""

from collections.abc import Iterable
from enum import Enum
from typing import Self

import msgspec


class Verdict(Enum):
    """The result of a check, scenario or run, in order of severity. Only PASS is a success."""

    PASS = "PASS"
    PARTIAL = "PARTIAL"
    INCONCLUSIVE = "INCONCLUSIVE"
    VOID = "VOID"
    FAIL = "FAIL"


_SEVERITY = {verdict: severity for severity, verdict in enumerate(Verdict)}


def combine(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the most severe verdict. If there are none, return VOID rather than PASS."""
    found = list(verdicts)
    if not found:
        return Verdict.VOID
    return max(found, key=_SEVERITY.__getitem__)


class Check(msgspec.Struct, frozen=True):
    """The result of checking one property: its verdict, measurement, threshold and findings."""

    name: str
    verdict: Verdict
    measured: str
    threshold: str
    findings: tuple[str, ...] = ()

    @classmethod
    def of(cls, name: str, findings: Iterable[str], measured: str, threshold: str, bad: Verdict = Verdict.FAIL) -> Self:
        """Return a check that passes if there are no findings, and otherwise has the verdict ``bad``."""
        found = shorten(findings)
        return cls(name, bad if found else Verdict.PASS, measured, threshold, found)

    def needs(self, evidence: object, *reasons: str, bad: Verdict = Verdict.INCONCLUSIVE) -> Self:
        """Return the check, but replace a PASS that has no ``evidence`` with ``bad`` and the ``reasons``."""
        if evidence or self.verdict is not Verdict.PASS:
            return self
        return msgspec.structs.replace(self, verdict=bad, findings=shorten(reasons))


MAX_FINDINGS = 20


def shorten(findings: Iterable[str], limit: int = MAX_FINDINGS) -> tuple[str, ...]:
    """Return the first ``limit`` findings, followed by a line that counts any others."""
    every = list(findings)
    if len(every) <= limit:
        return tuple(every)
    return (*every[:limit], f"... and {len(every) - limit} more")
