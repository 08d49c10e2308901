"""The suite that judges `plasma lab accept`, and the suite that tests that command. Both load their parts on use."""

from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, WriteCounts
from plasmacloud.lab.targets.cluster.scenarios import OperatorSuite, check_observed
from plasmacloud.lab.targets.vmc.failovers import load
from plasmacloud.lab.targets.vmc.linux.checks import count_checked, lost_transactions
from plasmacloud.lab.targets.vmc.linux.observations import load_observations
from plasmacloud.lab.targets.vmc.scenarios import find_qemu
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.checks import Check


class Acceptance(OperatorSuite):
    """Judges a run on an installed cluster. `plasma lab accept` supplies the plan and the rig."""

    name = "acceptance"
    target_is = "an installed cluster"
    must_hold = "the guest recovers from each fault in time, and every replica has all its acknowledged writes"
    outage_ends = "the guest's application wrote again"

    def missing(self) -> str:
        return "run `plasma lab accept` on a machine of an installed cluster"

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> NoReturn:
        raise ConfigError(self.missing())

    async def drive(self, rig: AnyRig) -> NoReturn:
        raise ConfigError(self.missing())

    def judge(self, case: Case, directory: Path) -> list[Check]:
        from plasmacloud.lab.targets.cluster.acceptance.checks import judge_acceptance

        return judge_acceptance(case, directory)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        from plasmacloud.lab.targets.cluster.acceptance.checks import recoveries, stalls_ms

        restarts, _ = recoveries(case, load(case, directory))
        return {
            "rto_ms": [each.took_ms for each in restarts if each.took_ms is not None],
            "interruption_ms": [length_ms for _, length_ms in stalls_ms(case, restarts)],
            "back_ms": [trial.caught_up.waited_ms for trial in case.trials if trial.caught_up is not None],
        }

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        evidence, seen = load(case, directory), load_observations(directory)
        checked, lost = count_checked(evidence, seen), len(lost_transactions(evidence, seen))
        return WriteCounts.checked(checked, lost)


class ClusterAcceptance(OperatorSuite):
    """Runs `plasma lab accept` on machines in namespaces. Each check is a part that ``--only`` can select."""

    name = "cluster-acceptance"
    must_hold = (
        "`plasma lab accept` passes a sound cluster, fails a drive that lies about flushes, and leaves no fault behind "
        "when it is interrupted or killed; `plasma doctor --bundle` works while a machine is off"
    )
    when_asked = True
    checks = ("refusal", "sound-cluster", "interrupted", "killed", "bundle", "lying-drive")

    def missing(self) -> str | None:
        return machines_problem() or syncs_problem() or find_qemu()[1]

    def plan(self, request: RunRequest) -> ScenarioPlan:
        only = set(request.only_names)
        if unknown := only - set(self.checks):
            raise ConfigError(f"{self.name} has no part {min(unknown)!r}", hint=f"it has {', '.join(self.checks)}")
        parts = " ".join(name for name in self.checks if name in only or not only)
        return replace(super().plan(request), options={"parts": parts}, recovery_deadline_s=600.0)

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.cluster.acceptance.rehearsal_rig import RehearsalRig

        return RehearsalRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.cluster.acceptance.rehearsal import PARTS
        from plasmacloud.lab.targets.cluster.acceptance.rehearsal_rig import RehearsalRig

        assert isinstance(rig, RehearsalRig)
        await rig.start()
        for name in rig.plan.options["parts"].split():
            rig.part = rig.progress.doing = name
            await PARTS[name](rig)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [*(check_observed(case, name) for name in case.plan.options["parts"].split()), check_completed(case, 0)]
