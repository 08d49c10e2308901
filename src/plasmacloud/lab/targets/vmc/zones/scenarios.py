"""The zone suites: two rooms and a witness, with delay between the three sites."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from msgspec.structs import replace

from plasmacloud.lab.engine.checks import Case, check_longest, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, WriteCounts
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_fenced_first,
    check_old_copies,
    check_one_writer,
    check_rpo,
    check_rto,
    check_runs_once,
    check_unaffected_vms,
    lost_ticks,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import Evidence, acknowledged_ticks, failovers
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath, after_delay
from plasmacloud.lab.targets.vmc.zones.checks import check_zones, last_stay
from plasmacloud.lab.targets.vmc.zones.faults import (
    LinkCut,
    LinkCutUnderWitness,
    RoomPowerCut,
    WitnessPowerCut,
    ZoneFault,
)
from plasmacloud.lab.targets.vmc.zones.sites import OBSERVATIONS, ZoneRig, ZonesSeen
from plasmacloud.lab.targets.vmc.zones.steps import drive
from plasmacloud.verify.checks import Check
from plasmacloud.verify.files import read_optional_lines

_PROMPT_RESTART = {"rto_p50_ms": 10_000.0, "rto_max_ms": 10_000.0, "gap_max_ms": 10_000.0}


class ZonePowerCut(VmHostDeath):
    """Cuts the power of each room in turn, with and without the store's leader."""

    name = "vm-zone-power-cut"
    must_hold = (
        "a zone loses power: its VMs run in the other within 25 s, never run twice, and lose no acknowledged write"
    )
    default_trials = 4
    goes_first = False
    storages = names.HOSTS
    thresholds: ClassVar[dict[str, float]] = after_delay(_PROMPT_RESTART)
    fault: Callable[[], ZoneFault] = RoomPowerCut
    event = "zone lost"

    def rig_class(self, plan: ScenarioPlan) -> type[VmRig]:
        return ZoneRig

    def missing_for(self, request: RunRequest) -> str | None:
        return self.missing() if request.store == "chainfire" else "a witness needs ChainFire as the store"

    def plan(self, request: RunRequest) -> ScenarioPlan:
        self.refuse_if(self.missing_for(request))
        plan, vms = super().plan(request), len(names.HOSTS)
        return replace(plan, clients=vms, options={**plan.options, "vms": str(vms)})

    def layout(self, plan: ScenarioPlan) -> Layout:
        return dataclasses.replace(super().layout(plan), witness=True)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, ZoneRig)
        await drive(rig, self.fault())

    def load(self, case: Case, directory: Path) -> Evidence:
        evidence = super().load(case, directory)
        boots = {(each.trial, vm): was.boot for each in evidence.situations for vm, was in each.vms.items()}
        return replace(
            evidence, consoles={key: last_stay(ticks, boots[key]) for key, ticks in evidence.consoles.items()}
        )

    def recovery_checks(self, case: Case, evidence: Evidence) -> list[Check]:
        """Return the checks of the VMs that have to restart."""
        restarted = failovers(case, evidence)
        return [check_rto(case, restarted), check_fenced_first(restarted, evidence)]

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        all_vms = failovers(case, _on_all_hosts(evidence))
        gaps = tick_gaps_ms(case, evidence, everywhere=True)
        return [
            *self.recovery_checks(case, evidence),
            check_longest("ticking-again", gaps, [], case.plan.threshold("gap_max_ms")),
            check_one_writer(all_vms, evidence),
            check_rpo(all_vms, evidence),
            check_runs_once(evidence),
            *check_unaffected_vms(case, evidence),
            *check_zones(read_optional_lines(directory / OBSERVATIONS, ZonesSeen)),
            *experiment_checks(case),
        ]

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        evidence = _on_all_hosts(self.load(case, directory))
        acknowledged = len(acknowledged_ticks(evidence.consoles.values()))
        lost = len(lost_ticks(failovers(case, evidence), evidence))
        return WriteCounts.checked(acknowledged, lost)


class ZoneLinkCut(ZonePowerCut):
    """Cuts the link between the rooms while one of them leads the store."""

    name = "vm-zone-link-cut"
    must_hold = (
        "the link between two zones is cut while both reach the witness: all VMs run on one side within 10 s, "
        "and the stale instances cannot write"
    )
    default_trials = 2
    restart_delay_s = 0  # The new instances must start while the stale ones are most likely to write.
    thresholds: ClassVar[dict[str, float]] = {**_PROMPT_RESTART, "old_copy_max_ms": 10_000}
    fault = LinkCut
    event = "zone cut off"

    def recovery_checks(self, case: Case, evidence: Evidence) -> list[Check]:
        return [*super().recovery_checks(case, evidence), check_old_copies(case, evidence)]


class WitnessLost(ZonePowerCut):
    """Cuts the power of the witness."""

    name = "vm-witness-lost"
    must_hold = "the witness loses power: all VMs keep running, and the cluster says that no other zone may die"
    default_trials = 2
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 3000}
    fault: Callable[[], ZoneFault] = WitnessPowerCut

    def recovery_checks(self, case: Case, evidence: Evidence) -> list[Check]:
        return []

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {"gap_ms": [gap_ms for _, gap_ms in tick_gaps_ms(case, self.load(case, directory), everywhere=True)]}


class WitnessLeads(WitnessLost):
    """Cuts the link between the rooms in the short time for which the witness leads the store."""

    name = "vm-witness-leads"
    must_hold = (
        "the link between two zones is cut while the witness leads the store: VMs with a local disk keep running "
        "on both sides, and lose no acknowledged write"
    )
    default_trials = 1
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000}
    fault = LinkCutUnderWitness


def _on_all_hosts(evidence: Evidence) -> Evidence:
    """Count every VM as affected, because those that keep running may lose a replica too."""
    return replace(evidence, situations=[replace(each, also_hit=names.HOSTS) for each in evidence.situations])


ZONE_SUITES = (ZonePowerCut(), ZoneLinkCut(), WitnessLost(), WitnessLeads())
