"""The base class of suites: tests with their own rig, evidence files and verdict rule.

A scenario is one experiment that runs on any store, whereas a suite validates one specific target. Suites use the same
recorder, events and history as scenarios, so that reports and re-evaluation treat both alike.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.base_rig import Progress
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import DegradedState, ScenarioResult, Trend
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.events import AnyEvent


class WorkloadProgress(Protocol):
    """The part of a workload that the live display shows."""

    acknowledged: int


class AnyRig(Protocol):
    """The interface through which the runner displays a rig, stops it and records why it stopped."""

    plan: ScenarioPlan
    progress: Progress

    @property
    def workload(self) -> WorkloadProgress: ...

    def record(self, make: Any, *, at_ns: int | None = None, **facts: object) -> AnyEvent: ...

    async def stop(self) -> None: ...


class WriteCounts(msgspec.Struct, frozen=True):
    """The number of writes with each outcome, for the reports."""

    acknowledged: int
    refused: int
    unknown: int
    lost: int
    read_back: int

    @classmethod
    def checked(cls, acknowledged: int, lost: int = 0) -> Self:
        """Return the counts of a suite that knows only of acknowledged writes, and has looked for each of them."""
        return cls(acknowledged, 0, 0, lost, acknowledged - lost)


class Suite(ABC):
    """A validation of one target. Its evidence is stored in a directory named after the suite.

    ``thresholds`` holds the default thresholds, each in the unit that its name ends with. The plan may override them.
    """

    name: str
    target: str
    target_is: str
    """A short description of the target."""
    must_hold: str
    default_trials: int
    of_vms = False
    """Whether the outages are VM outages.

    They last seconds rather than milliseconds, so reports total them separately.
    """
    outage_ends = "the VM ticked on another host"
    """For VM suites, the event that ends an outage, as worded in reports."""
    when_asked = False
    """Whether the suite runs only when it is named, and not with the other suites of its target."""
    goes_first = False
    """Whether to run and report this suite first, because its result matters most to users."""
    thresholds: ClassVar[Mapping[str, float]]

    @abstractmethod
    def missing(self) -> str | None:
        """Return why the suite cannot run on this machine, or None if it can."""

    def missing_for(self, request: RunRequest) -> str | None:
        """Like `missing`, but take into account the prerequisites that ``request`` supplies."""
        return self.missing()

    def remarks(self) -> list[str]:
        """Return what the user should know about how the suite will run on this machine."""
        return []

    def substitutions(self) -> list[str]:
        """Return what this machine forces the suite to replace with something simpler. The run is then inconclusive."""
        return []

    @abstractmethod
    def plan(self, request: RunRequest) -> ScenarioPlan:
        """Return the plan. Raises `ConfigError` if the suite cannot run, for example because a port is in use."""

    @abstractmethod
    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        """Create the rig without starting the system under test. The ``data`` directory is removed after the run."""

    @abstractmethod
    async def drive(self, rig: AnyRig) -> None:
        """Execute the suite's steps. Raises `WaitTimeout` if the target does not reach a required state."""

    @abstractmethod
    def judge(self, case: Case, directory: Path) -> list[Check]:
        """Return the checks in the order of the specification, using only ``case`` and ``directory``."""

    def verdict(self, checks: Sequence[Check]) -> Verdict:
        """Combine the checks into a verdict, without side effects. By default the worst one decides."""
        return combine(check.verdict for check in checks)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        """Return the repeated measurements, keyed by a name that includes the unit. The result omits empty ones."""
        return {}

    def reports(self, judgement: ScenarioResult) -> dict[str, bytes]:
        """Return the reports that the specification requires, keyed by file name, without side effects."""
        return {}

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        return count_from(case)

    def totals(self, case: Case, directory: Path) -> dict[str, int]:
        """Return the result's ``trials`` and ``faults``, for a suite whose trials are not single failovers."""
        return {}

    def degraded(self, case: Case, directory: Path) -> list[DegradedState]:
        """Return what kept working while a component was unavailable, for suites that measure this."""
        return []

    def trends(self, case: Case, directory: Path) -> list[Trend]:
        """Return the resource usage that the report plots, for suites that measure it."""
        return []

    def headline(self, judgement: ScenarioResult) -> str:
        """Return a one-sentence result for the top of the report, or an empty string for none."""
        return ""

    def refuse_if(self, problem: str | None) -> None:
        """Raise `ConfigError` if there is a reason why the suite cannot run on this machine."""
        if problem is not None:
            raise ConfigError(f"{self.name} cannot run here: {problem}")

    def new_plan(self, request: RunRequest, version: str, traits: Traits, **settings: Any) -> ScenarioPlan:
        """Return a plan with these ``settings``, and the request's seed and thresholds. ``trials`` is optional."""
        prefix = f"{self.name}."
        changed = {
            name.removeprefix(prefix): value for name, value in request.thresholds.items() if name.startswith(prefix)
        }
        settings["thresholds"] = {**self.thresholds, **changed}
        settings.setdefault("trials", request.trials or request.preset.trials.get(self.name, self.default_trials))
        return ScenarioPlan(self.target, version, traits, self.name, seed=request.seed, **settings)


def count_from(case: Case) -> WriteCounts:
    """Count the writes by outcome, from the history and the data read back from the nodes."""
    return WriteCounts(
        acknowledged=case.outcomes.ok,
        refused=case.outcomes.fail,
        unknown=case.outcomes.info,
        lost=len(case.ledger.lost_keys()),
        read_back=case.ledger.verified,
    )
