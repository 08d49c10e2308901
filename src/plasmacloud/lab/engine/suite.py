"""What a suite is: a course with a rig, evidence files and a verdict rule of its own.

A scenario is one experiment on any store; a suite is a whole validation of one target. It uses the same recorder,
events and history, so that reports and rechecks treat both alike.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import msgspec

from plasmacloud.lab.engine.base_rig import Progress
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import AnyEvent

if TYPE_CHECKING:
    from plasmacloud.lab.engine.result import DegradedState, Judgement
    from plasmacloud.lab.engine.run_request import RunRequest


class Writing(Protocol):
    """A load, as far as it is shown while it runs."""

    acknowledged: int


class AnyRig(Protocol):
    """What the runner needs of a rig: to show it, to end it, and to write down why it ended."""

    plan: ScenarioPlan
    progress: Progress

    @property
    def workload(self) -> Writing: ...

    def record(self, make: Any, *, at_ns: int | None = None, **facts: object) -> AnyEvent: ...

    async def stop(self) -> None: ...


class WriteCounts(msgspec.Struct, frozen=True):
    """What became of the writes, for the reports."""

    acknowledged: int
    refused: int
    unknown: int
    lost: int
    read_back: int


class Suite(ABC):
    """One validation. Its evidence is in a directory of its own name.

    ``thresholds``: defaults by name, in the unit of the name; the plan may override them.
    """

    name: str
    target: str
    target_is: str
    """In a few words."""
    must_hold: str
    default_trials: int
    of_vms = False
    """Its outages are those of virtual machines. They take seconds where a store takes milliseconds, so they are not
    summed up with others."""
    outage_ends = "the VM ticked on another host"
    """For suites of VMs: the event with which an outage ends, as reports name it."""
    goes_first = False
    """Run and shown before everything else: what most people want to know."""
    thresholds: ClassVar[Mapping[str, float]]

    @abstractmethod
    def missing(self) -> str | None:
        """Why the suite cannot run here; None when it can."""

    def missing_for(self, request: "RunRequest") -> str | None:
        """The same for this run, which may bring what is missing."""
        return self.missing()

    def remarks(self) -> list[str]:
        """Return what the user should know about how the suite will run on this machine."""
        return []

    @abstractmethod
    def plan(self, request: "RunRequest") -> ScenarioPlan:
        """The plan. Raises `ConfigError` for what cannot be run, such as ports that are taken."""

    @abstractmethod
    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        """The rig; nothing that is under test runs yet. ``data`` is removed after the run."""

    @abstractmethod
    async def drive(self, rig: AnyRig) -> None:
        """Do it: effects only. Raises `WaitedTooLong` when the target does not reach a state that it must reach."""

    @abstractmethod
    def judge(self, case: Case, directory: Path) -> list[Check]:
        """Checks of the evidence, in the order of the specification. Reads nothing but ``case`` and ``directory``."""

    @abstractmethod
    def verdict(self, checks: Sequence[Check]) -> Verdict:
        """What the checks come to, by the suite's own rule. Pure."""

    @abstractmethod
    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        """What was measured more than once, by name with unit."""

    @abstractmethod
    def reports(self, judgement: "Judgement") -> dict[str, bytes]:
        """The reports that the specification asks for, by file name. Pure."""

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        """What became of the writes."""
        return count_from(case)

    def degraded(self, case: Case, directory: Path) -> list["DegradedState"]:
        """What worked while something was away, for suites that are about that."""
        return []

    def headline(self, judgement: "Judgement") -> str:
        """What came out, in one sentence that stands above all others; empty: nothing to say there. Pure."""
        return ""

    def changed_thresholds(self, request: "RunRequest") -> dict[str, float]:
        """The thresholds, with those that the user changed."""
        prefix = f"{self.name}."
        changed = {
            name.removeprefix(prefix): value for name, value in request.thresholds.items() if name.startswith(prefix)
        }
        return {**self.thresholds, **changed}


def count_from(case: Case) -> WriteCounts:
    """By the history and what the nodes held."""
    return WriteCounts(
        acknowledged=case.outcomes.ok,
        refused=case.outcomes.fail,
        unknown=case.outcomes.info,
        lost=len(case.ledger.lost_keys()),
        read_back=case.ledger.verified,
    )
