"""The suite ``cluster-storm``. It imports its parts on first use, because every lab command loads all suites."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite, WriteCounts
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.cluster.releases import check_installation
from plasmacloud.lab.targets.cluster.scenarios import ClusterShutdown
from plasmacloud.lab.targets.cluster.storm.journal import load_observations
from plasmacloud.lab.targets.cluster.storm.schedule import DATA_SERVICES, TARGET, ClusterHeader, ClusterSchedule
from plasmacloud.lab.targets.vmc.scenarios import find_qemu
from plasmacloud.sandbox.ceph import ceph_problem
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import FaultProof

_ROUND_MINUTES: Final = 2.5


class DeploymentSuite(Suite):
    """A suite whose rig is a `DeploymentRig`."""

    target = TARGET
    target_is = ClusterShutdown.target_is
    of_vms = True
    when_asked = True

    def missing(self) -> str | None:
        return machines_problem() or find_qemu()[1]

    def substitutions(self) -> list[str]:
        problem = syncs_problem()
        return [f"disks cannot fail, and power cuts only kill processes: {problem}"] if problem else []

    def deployment_plan(self, request: RunRequest, version: str = __version__, **settings: Any) -> ScenarioPlan:
        """Return the plan for a cluster of this ``version``. Raises `ConfigError` if the suite cannot run here."""
        self.refuse_if(self.missing())
        return self.new_plan(request, version, ChainFire().traits(), **settings)

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        observations = load_observations(directory)
        return WriteCounts.checked(observations.acknowledged, observations.lost)

    def totals(self, case: Case, directory: Path) -> dict[str, int]:
        landed = sum(isinstance(event, FaultProof) and event.landed for event in case.record.events)
        return {"trials": load_observations(directory).rounds, "faults": landed}


class ClusterStorm(DeploymentSuite):
    """Each trial is one round."""

    name = "cluster-storm"
    must_hold = (
        "random operations with faults during them: no data is lost, commands and status tell the truth, the cluster "
        "heals, nothing restarts or is copied without cause, and deleted objects leave nothing behind"
    )
    default_trials = 3
    ceph = False
    thresholds: ClassVar[dict[str, float]] = {"heal_max_s": 60, "stall_max_s": 20}

    def missing(self) -> str | None:
        return super().missing() or (None if find_spec("pyarrow") else "it needs the extra `flaredb`")

    def plan(self, request: RunRequest) -> ScenarioPlan:
        from plasmacloud.lab.targets.cluster.storm.generator import draw_steps
        from plasmacloud.lab.targets.cluster.storm.planned_schedule import (
            RELEASED,
            check_step_name,
            with_cluster_schedule,
        )

        if request.nodes not in (3, 4):
            raise ConfigError(f"{self.name} cannot run on {request.nodes} machines", hint="use --nodes 3 or 4")
        only = request.only_names
        for name in only:
            if name != DATA_SERVICES:
                check_step_name(name, "--only")
        if request.released is not None:
            check_installation(request.released)
        rounds = max(1, round(request.minutes / _ROUND_MINUTES)) if request.minutes else request.trials
        plan = self.deployment_plan(
            request,
            str(request.released or __version__),
            trials=rounds or self.default_trials,
            nodes=request.nodes,
            clients=1,
            rate_per_s=2,
            options={RELEASED: str(request.released.absolute())} if request.released else {},
        )
        with_data = not only or not {DATA_SERVICES, "split-regions", "merge-regions"}.isdisjoint(only)
        header = ClusterHeader(self.target, 3 if request.nodes == 3 else 4, request.seed, with_data, ceph=self.ceph)
        steps = tuple(draw_steps(plan.seed, plan.trials, only, ceph=self.ceph))
        return with_cluster_schedule(plan, ClusterSchedule(header, steps))

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.cluster.storm.rig import StormRig

        return StormRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.cluster.storm.rig import StormRig

        assert isinstance(rig, StormRig)
        await rig.drive()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        from plasmacloud.lab.targets.cluster.storm.report import judge_coverage, judge_properties

        observations = load_observations(directory)
        return [*judge_properties(observations, self.name), judge_coverage(observations), check_completed(case, 0)]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {"healing_ms": load_observations(directory).healing_ms}


class RbdClusterStorm(ClusterStorm):
    """The same storm with the VMs' disks in a Ceph cluster."""

    name = "cluster-storm-rbd"
    must_hold = "the properties of cluster-storm hold for VMs on Ceph, also while their disks move between pools"
    ceph = True

    def missing(self) -> str | None:
        return super().missing() or ceph_problem()
