"""The suite ``cluster-year``. It imports its rig on first use, because every lab command loads all suites."""

from pathlib import Path
from typing import ClassVar, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import Trend
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.cluster.storm.journal import load_observations
from plasmacloud.lab.targets.cluster.storm.suite import DeploymentSuite
from plasmacloud.lab.targets.cluster.year.calendar import MONTHS, PARTS, REFERENCE_VM, REPLACE_WITNESS, TRIM
from plasmacloud.lab.targets.cluster.year.checks import GAUGES, judge_year, trend_of
from plasmacloud.lab.targets.cluster.year.observations import load_year
from plasmacloud.verify.checks import Check

_GUESTS: Final = 20
_FEWEST_GUESTS, _MOST_GUESTS = 3, 40
_MOST_MONTHS: Final = 3 * MONTHS
"""The guests' disks have room for the writes of a little over two hours."""


class ClusterYear(DeploymentSuite):
    """Each trial is one month, and each client is one small guest."""

    name = "cluster-year"
    must_hold = (
        "a year of updates, reboots, backups, replacements and network outages restarts no guest, copies no disk "
        "without cause and needs no command twice; resource usage levels off, and the aged cluster survives a "
        "power cut"
    )
    default_trials = MONTHS
    parts: tuple[str, ...] = PARTS
    thresholds: ClassVar[dict[str, float]] = {"heal_max_s": 120, "failover_max_ms": 45_000}

    def plan(self, request: RunRequest) -> ScenarioPlan:
        months, guests = request.trials or MONTHS, request.clients or _GUESTS
        parts = set(request.only_names) or set(self.parts)
        if unknown := sorted(parts - set(self.parts)):
            raise ConfigError(f"{self.name} has no part {unknown[0]!r}", hint=f"--only accepts {', '.join(self.parts)}")
        if TRIM in parts:
            parts.add(REFERENCE_VM)
        if request.nodes != 3 or months > _MOST_MONTHS or not _FEWEST_GUESTS <= guests <= _MOST_GUESTS:
            raise ConfigError(
                f"{self.name} cannot run {guests} guests on {request.nodes} machines for {months} months",
                hint=f"use --nodes 3, --clients {_FEWEST_GUESTS} to {_MOST_GUESTS}, and --trials up to {_MOST_MONTHS}",
            )
        omissions = [f"{months} of {MONTHS} months, so growth is not judged"] if months < MONTHS else []
        omissions += [f"{guests} of {_GUESTS} guests"] if guests < _GUESTS else []
        omissions += [f"no {part}" for part in self.parts if part not in parts]
        return self.deployment_plan(
            request,
            trials=months,
            nodes=request.nodes,
            clients=guests,
            rate_per_s=guests // 2,
            shortened="; ".join(omissions),
            options={"parts": ",".join(sorted(parts))},
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.cluster.year.rig import YearRig

        return YearRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.cluster.year.rig import YearRig

        assert isinstance(rig, YearRig)
        await rig.drive(_parts(rig.plan), has_witness=REPLACE_WITNESS in self.parts)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        plan, journal, year = case.plan, load_observations(directory), load_year(directory)
        checks = judge_year(journal, year, plan.trials, _parts(plan), plan.threshold("failover_max_ms"))
        return [*checks, check_completed(case, 0)]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        year = load_year(directory)
        return {"reboot_ms": year.reboots_ms, "running_ms": list(year.failovers_ms.values())}

    def trends(self, case: Case, directory: Path) -> list[Trend]:
        usage = load_year(directory).usage
        return [trend_of(name, usage[name]) for name in GAUGES if name in usage]


class WitnessYear(ClusterYear):
    """The same year on two servers with a witness."""

    name = "cluster-year-witness"
    must_hold = "the properties of cluster-year hold on two servers with a witness, which is also rebooted and replaced"
    parts = (*PARTS, REPLACE_WITNESS)


def _parts(plan: ScenarioPlan) -> list[str]:
    return plan.options["parts"].split(",")
