"""The suite ``partial-failures``. It imports its parts on first use, because every lab command loads all suites."""

from pathlib import Path
from typing import ClassVar, Final

from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.cluster.partial_failures.outcome import judge_outcome, load_outcomes
from plasmacloud.lab.targets.cluster.storm.suite import DeploymentSuite
from plasmacloud.verify.checks import Check

_CASES: Final = "cases"


class PartialFailures(DeploymentSuite):
    """Each trial is one case."""

    name = "partial-failures"
    must_hold = (
        "a machine is sick but not dead: the status names the cause, guests write again in time, nothing restarts or "
        "is copied without need, and no write is lost"
    )
    default_trials = 23
    thresholds: ClassVar[dict[str, float]] = {
        "named_max_s": 15,
        "stall_max_s": 30,
        "failover_max_s": 4,
        "heal_max_s": 60,
    }

    def plan(self, request: RunRequest) -> ScenarioPlan:
        from plasmacloud.lab.targets.cluster.partial_failures.cases import chosen_cases

        names = chosen_cases(request.only)
        return self.deployment_plan(
            request, trials=len(names), nodes=3, clients=3, rate_per_s=6, options={_CASES: ",".join(names)}
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.cluster.partial_failures.rig import PartialFailureRig

        return PartialFailureRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.cluster.partial_failures.rig import PartialFailureRig

        assert isinstance(rig, PartialFailureRig)
        await rig.drive(rig.plan.options[_CASES].split(","))

    def judge(self, case: Case, directory: Path) -> list[Check]:
        checks = [judge_outcome(outcome, case.plan.thresholds) for outcome in load_outcomes(directory)]
        return [*checks, check_completed(case, 0)]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        outcomes = [outcome for outcome in load_outcomes(directory) if not outcome.not_run]
        return {
            "cause_named_ms": [it.named_s * 1000 for it in outcomes if it.named_s is not None],
            "guest_stall_ms": [it.stall_s * 1000 for it in outcomes],
        }
