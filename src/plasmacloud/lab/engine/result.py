"""What one scenario on one target came to, as reports, JUnit files and baselines show it."""

import msgspec

from plasmacloud.verify.checks import Check, Verdict


class DegradedState(msgspec.Struct, frozen=True, kw_only=True):
    """What worked while something was away (in words, for people), in all trials of one kind together.

    ``answered``: requests that also got what they asked for. ``revoked_ms``: how long somebody was let in after he had
    been disabled; None: that could not be done. ``back_ms``: until all worked again, once the cause was gone; None: it
    did not.
    """

    name: str
    away: str
    requests: int
    let_in: int
    answered: int
    logins: int
    logged_in: int
    changes: int
    changed: int
    revoked_ms: float | None
    back_ms: float | None


class PowerCutTotals(msgspec.Struct, frozen=True):
    """What the power cuts of a scenario did to unsynced data. A cut is counted once for each node that it hit.

    ``cuts`` rolled files back, apart from the ``untracked`` ones. In the others only processes were killed, for the
    reasons in ``problems``.
    """

    cuts: int
    dropped_bytes: int
    untracked: list[str]
    problems: list[str]


class Judgement(msgspec.Struct, frozen=True):
    """What one scenario on one target came to. Distributions: values in the unit of their name."""

    target: str
    target_version: str
    scenario: str
    must_hold: str
    shortened: str
    reference: bool
    verdict: Verdict
    interrupted: bool
    trials: int
    acknowledged: int
    refused: int
    unknown: int
    lost: int
    read_back: int
    resolution_ms: float | None
    stall_ms: float
    checks: list[Check]
    distributions: dict[str, list[float]]
    faults: int = 0
    """That were injected in complete trials; older reports do not say it."""
    degraded: list[DegradedState] = []
    power_cuts: PowerCutTotals | None = None

    @property
    def injected(self) -> int:
        """How many faults there were; one for each trial where nobody counted them."""
        return self.faults or self.trials
