"""The suite ``site-loss``."""

from pathlib import Path
from typing import ClassVar, Final

from msgspec.structs import replace

from plasmacloud.base.extras import flaredb_problem
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.cluster.scenarios import OperatorSuite
from plasmacloud.lab.targets.sites.load import RATE_PER_S
from plasmacloud.lab.targets.sites.metrics import MetricsService
from plasmacloud.lab.targets.sites.objects import ObjectService
from plasmacloud.lab.targets.sites.rig import HOSTS, SitesRig
from plasmacloud.lab.targets.sites.service import SiteService
from plasmacloud.lab.targets.sites.steps import drive_site_loss
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.events import Observed

SERVICES: Final[tuple[type[SiteService], ...]] = (MetricsService, ObjectService)


class SiteLoss(OperatorSuite):
    name = "site-loss"
    must_hold = (
        "a whole site of metrics and objects is lost: the second site takes over with all but the last seconds, the "
        "returning site overwrites nothing, and after its replacement and the failback both sites have equal data"
    )
    of_vms = False
    thresholds: ClassVar[dict[str, float]] = {"unreplicated_max_ms": 10_000, "rto_max_ms": 30_000}
    checks = (
        "data",
        "sites-equal",
        "no-overwrite",
        *(f"{service.name}-{objective}" for service in SERVICES for objective in ("rpo", "rto")),
        "site-lost",
        "delay",
    )

    def missing(self) -> str | None:
        return machines_problem() or flaredb_problem()

    def plan(self, request: RunRequest) -> ScenarioPlan:
        return replace(
            super().plan(request),
            nodes=sum(map(len, HOSTS.values())),
            clients=len(SERVICES),
            rate_per_s=RATE_PER_S * len(SERVICES),
        )

    def totals(self, case: Case, directory: Path) -> dict[str, int]:
        cuts = sum(isinstance(event, Observed) and event.what == "site-lost" for event in case.record.events)
        return {"faults": cuts // len(HOSTS["a"])}

    def headline(self, judgement: ScenarioResult) -> str:
        times = judgement.distributions
        parts = [
            f"{name} RPO {times[f'{name}_rpo_ms'][0] / 1000:.1f} s, RTO {times[f'{name}_rto_ms'][0] / 1000:.1f} s"
            for name in (service.name for service in SERVICES)
            if times.get(f"{name}_rpo_ms")
        ]
        return f"A site was lost: {'; '.join(parts)}. The totals omit the writes lost within the RPO" if parts else ""

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return SitesRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, SitesRig)
        rig.machines.open()
        await drive_site_loss(rig, [service(rig) for service in SERVICES])
