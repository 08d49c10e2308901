"""The suites that lose a site with VMs, and the suite that judges `plasma site rehearse`."""

import shutil
from pathlib import Path
from typing import ClassVar, NoReturn

from msgspec.structs import replace

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.cluster.scenarios import OperatorSuite
from plasmacloud.lab.targets.vmc.scenarios import find_qemu
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.events import Observed


class VmSiteLoss(OperatorSuite):
    name = "vm-site-loss"
    target_is = "two clusters that run `plasma server`"
    must_hold = (
        "a whole site loses power under a Linux database: the second site runs it with all but the last seconds, the "
        "returning site keeps its VM off, and the failback loses nothing"
    )
    when_asked = True
    thresholds: ClassVar[dict[str, float]] = {"unreplicated_max_ms": 5_000, "rto_max_ms": 10_000}
    checks: ClassVar[tuple[str, ...]] = (
        "data",
        "intact",
        "rpo",
        "rto",
        "held",
        "fenced",
        "sites-equal",
        "site-lost",
        "delay",
    )

    def missing(self) -> str | None:
        return machines_problem() or syncs_problem() or find_qemu()[1]

    def plan(self, request: RunRequest) -> ScenarioPlan:
        return replace(super().plan(request), nodes=2, rate_per_s=2)

    def totals(self, case: Case, directory: Path) -> dict[str, int]:
        return {"faults": sum(isinstance(it, Observed) and it.what == "site-lost" for it in case.record.events)}

    def headline(self, judgement: ScenarioResult) -> str:
        times = judgement.distributions
        if not times.get("vm_rpo_ms"):
            return ""
        rpo_s, rto_s = times["vm_rpo_ms"][0] / 1000, times["promotion_ms"][0] / 1000
        return f"A site was lost: RPO {rpo_s:.1f} s, promotion {rto_s:.1f} s. The totals omit the writes within the RPO"

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        from plasmacloud.lab.targets.sites.vm_steps import VmSitesRig

        return VmSitesRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.sites.vm_steps import VmSitesRig, drive_vm_site_loss

        assert isinstance(rig, VmSitesRig)
        await drive_vm_site_loss(rig)


class VmSiteRoundTrip(VmSiteLoss):
    name = "vm-site-round-trip"
    must_hold = "20 VMs are renamed, deleted and recreated, lose their site, and return with their settings and data"
    thresholds: ClassVar[dict[str, float]] = {}
    checks = ("data", "taken-over", "fenced", "specifications", "sites-equal", "site-lost")

    def missing(self) -> str | None:
        return super().missing() or (None if shutil.which("swtpm") else "it needs swtpm and OVMF")

    async def drive(self, rig: AnyRig) -> None:
        from plasmacloud.lab.targets.sites.round_trip import drive_round_trip
        from plasmacloud.lab.targets.sites.vm_steps import VmSitesRig

        assert isinstance(rig, VmSitesRig)
        await drive_round_trip(rig)


class SiteRehearsal(OperatorSuite):
    """Judges a run on an installed cluster. `plasma site rehearse` supplies the rig."""

    name = "site-rehearsal"
    target_is = "an installed cluster"
    must_hold = "recent copies of the standbys boot on isolated networks while replication continues, and are deleted"
    checks = ("data-age", "booted", "isolated", "replicating", "cleaned-up")

    def plan_with(self, within_s: float) -> ScenarioPlan:
        return ScenarioPlan(
            target=self.target,
            target_version=__version__,
            traits=ChainFire().traits(),
            scenario=self.name,
            trials=1,
            nodes=1,
            clients=1,
            rate_per_s=1,
            seed=0,
            thresholds={},
            recovery_deadline_s=within_s,
        )

    def headline(self, judgement: ScenarioResult) -> str:
        ages_ms, booted = (judgement.distributions.get(name, ()) for name in ("data_age_ms", "copy_and_boot_ms"))
        if not ages_ms:
            return ""
        return f"{len(booted)} of {len(ages_ms)} standbys booted, from data at most {max(ages_ms) / 1000:.1f} s old"

    def missing(self) -> str:
        return "run `plasma site rehearse` at the second site"

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> NoReturn:
        raise ConfigError(self.missing())

    async def drive(self, rig: AnyRig) -> NoReturn:
        raise ConfigError(self.missing())
