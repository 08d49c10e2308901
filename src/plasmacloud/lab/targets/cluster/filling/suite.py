"""The suite ``cluster-full``. It imports its rig on first use, because every lab command loads all suites."""

from pathlib import Path
from typing import ClassVar, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.cluster.storm.journal import Observations, load_observations
from plasmacloud.lab.targets.cluster.storm.suite import DeploymentSuite
from plasmacloud.verify.checks import Check

_RULES: Final = {
    "warning": ("truth/warning", "the status names each drive and its users before a write is refused"),
    "floor": ("truth/floor", "guests, objects and metrics stop, and the store stays writable"),
    "truth": ("truth/", "the cluster reports its real state"),
    "recovery": ("healing/", "everything resumes after one deletion"),
    "restarts": ("restraint/", "no guest restarts"),
    "data": ("data/", "no acknowledged write is lost"),
}


class ClusterFull(DeploymentSuite):
    """Fills three machines once."""

    name = "cluster-full"
    must_hold = (
        "guests and S3 clients fill a file system that all roles share: the warning comes first, the store stays "
        "writable, and after one deletion everything resumes, with no restart and no loss"
    )
    default_trials = 1
    thresholds: ClassVar[dict[str, float]] = {"heal_max_s": 60}

    def plan(self, request: RunRequest) -> ScenarioPlan:
        if request.nodes != 3:
            raise ConfigError(f"{self.name} cannot run on {request.nodes} machines", hint="use --nodes 3")
        return self.deployment_plan(request, trials=1, nodes=request.nodes, clients=2, rate_per_s=4)

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.cluster.filling.rig import FillingRig

        return FillingRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.cluster.filling.rig import FillingRig

        assert isinstance(rig, FillingRig)
        await rig.drive()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        journal = load_observations(directory)
        return [*(_check(name, journal) for name in _RULES), check_completed(case, 0)]


def _check(name: str, journal: Observations) -> Check:
    """Judge one rule. It passes only in a run that has reached its end."""
    prefix, threshold = _RULES[name]
    problems = [each.text for each in journal.findings if each.rule.startswith(prefix)]
    tests = sum(count for rule, count in journal.tests.items() if rule.startswith(prefix))
    measured = f"{len(problems)} violations in {tests} tests"
    return Check.of(name, problems, measured, threshold).needs(tests and journal.rounds)
