"""The result of one scenario on one target, as used by reports, JUnit files and baselines."""

import msgspec

from plasmacloud.verify.checks import Check, Verdict


class DegradedState(msgspec.Struct, frozen=True, kw_only=True):
    """What kept working while a component was unavailable, totalled over all trials of one kind.

    ``away`` describes the unavailable component. ``answered`` counts the admitted requests that also succeeded.
    ``revoked_ms`` is how long a disabled user was still admitted, or None if the user could not be disabled.
    ``back_ms`` is the time from the end of the fault to full recovery, or None if the service did not recover.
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
    """The effect of a scenario's power cuts on unsynced data. A cut counts once for each node that it hit.

    ``cuts`` counts the cuts that rolled back files, except for the ``untracked`` files. Any other cuts only killed
    processes, for the reasons in ``problems``.
    """

    cuts: int
    dropped_bytes: int
    untracked: list[str]
    problems: list[str]


class Trend(msgspec.Struct, frozen=True):
    """The usage of a resource in each month. ``limit`` applies to the median of the last ``judged`` months."""

    title: str
    unit: str
    values: list[float]
    limit: float | None = None
    judged: int = 0

    def amount(self, value: float) -> str:
        return f"{value:,.{0 if value >= 100 else 1}f} {self.unit}".strip()


class ScenarioResult(msgspec.Struct, frozen=True):
    """The result of one scenario on one target. Each distribution is in the unit that its name ends with."""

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
    """The number of faults injected, also in trials that did not complete. Older reports lack this field."""
    degraded: list[DegradedState] = []
    power_cuts: PowerCutTotals | None = None
    trends: list[Trend] = []

    @property
    def injected(self) -> int:
        """The number of injected faults, assuming one per trial if the report has no count."""
        return self.faults or self.trials
