"""VM suites in which shared infrastructure fails. No guest may be restarted or lose a write."""

from pathlib import Path
from typing import ClassVar

from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    experiment_checks,
)
from plasmacloud.lab.engine.suite import WriteCounts
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_one_writer,
    check_rpo,
    check_runs_once,
    check_unaffected_vms,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import failovers
from plasmacloud.lab.targets.vmc.host_faults import NewFault
from plasmacloud.lab.targets.vmc.infrastructure_faults import RestartControlPlane, StorageCutOff, StorageDeath
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.lab.targets.vmc.service_restart import COMPONENTS, RestartServices
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import ServiceResumed


class _NoRestartSuite(VmHostDeath):
    """Base class of the suites in which guests may stall briefly, but must keep running."""

    default_trials = 5
    goes_first = False
    event = ""

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        return [
            check_longest("ticking-again", tick_gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms")),
            *check_unaffected_vms(case, evidence, everywhere=True),
            check_one_writer(failovers(case, evidence), evidence),
            check_runs_once(evidence),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {"gap_ms": [gap_ms for _, gap_ms in tick_gaps_ms(case, self.load(case, directory))]}


class VmReplicaFailover(_NoRestartSuite):
    """Cuts the power of the primary storage server, so that the secondary replicas take over."""

    name = "vm-replica-failover"
    must_hold = (
        "the primary storage server dies: the VMs continue on the secondary replica, none restarts, and no "
        "acknowledged write is lost"
    )
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000}
    storages: tuple[str, ...] = names.STORAGES
    fault: NewFault = StorageDeath

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        first, *others = super().judge(case, directory)
        return [first, check_rpo(failovers(case, evidence), evidence), *others]


class VmStorageCutOff(VmReplicaFailover):
    """Temporarily partitions one host from the storage only."""

    name = "vm-storage-cut-off"
    must_hold = "host cut off from the storage for 5 s: I/O stalls and resumes, no VM restarts, no write is lost"
    default_trials = 3
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 20_000}
    storages = (names.STORAGE,)
    fault = StorageCutOff


class VmControlPlaneRestart(_NoRestartSuite):
    """Kills all agents and all store members at once."""

    name = "vm-control-plane-restart"
    must_hold = "all agents and store members are killed at once: all VMs keep running, none is restarted or duplicated"
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000}
    fault: NewFault = RestartControlPlane

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        return self.ticks_seen(case, directory)


class ServiceRestart(VmControlPlaneRestart):
    """Kills each component in turn, then runs an operation that needs all of them."""

    name = "service-restart"
    must_hold = (
        "store, pool, agents, identity server, API and console are killed in turn: the others reconnect automatically, "
        "requests succeed again, and no VM restarts"
    )
    default_trials = len(COMPONENTS)
    http_roles = True
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000, "back_max_ms": 20_000}
    fault = RestartServices

    def judge(self, case: Case, directory: Path) -> list[Check]:
        times = [(event.trial, event.waited_ms) for event in _resumptions(case) if event.ok]
        never = [event.trial for event in _resumptions(case) if not event.ok]
        return [
            check_longest("back", times, never, case.plan.threshold("back_max_ms")),
            *super().judge(case, directory),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        back = [event.waited_ms for event in _resumptions(case) if event.ok]
        return {"back_ms": back} | super().distributions(case, directory)


def _resumptions(case: Case) -> list[ServiceResumed]:
    return [event for event in case.record.events if isinstance(event, ServiceResumed)]
