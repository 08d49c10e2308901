"""The suites in which something dies that all VMs stand on: no guest may be started anew, and none may lose a tick."""

from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from plasmacloud.lab.engine.checks import Case, check_completed, check_fault_landed, check_longest, check_traffic
from plasmacloud.lab.engine.suite import WriteCounts
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import check_one_writer, check_others, check_rpo, check_runs_once, tick_gaps_ms
from plasmacloud.lab.targets.vmc.failovers import failovers
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.infrastructure_faults import RestartControlPlane, StorageCutOff, StorageDeath
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.lab.targets.vmc.service_restart import COMPONENTS, RestartServices
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import ServiceResumed

if TYPE_CHECKING:
    from plasmacloud.lab.engine.result import Judgement


class _AllGoOn(VmHostDeath):
    """Every guest stands still for a while at most."""

    default_trials = 5
    goes_first = False

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        undisturbed = check_others(case, evidence, everywhere=True)
        return [
            check_longest("ticking-again", tick_gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms")),
            *([undisturbed] if undisturbed is not None else []),
            check_one_writer(failovers(case, evidence), evidence),
            check_runs_once(evidence),
            check_fault_landed(case),
            check_traffic(case),
            check_completed(case, case.plan.trials),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        gaps = [gap_ms for _, gap_ms in tick_gaps_ms(case, self.load(case, directory))]
        return {"gap_ms": gaps} if gaps else {}

    def headline(self, judgement: "Judgement") -> str:
        return ""


class VmReplicaFailover(_AllGoOn):
    """The server of the disks dies, and another one has a copy."""

    name = "vm-replica-failover"
    must_hold = (
        "the machine that serves the disks dies: the VMs go on with the second copy, none is started anew, and no "
        "acknowledged tick is lost"
    )
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000}
    storages: tuple[str, ...] = names.STORAGES

    def fault(self) -> HostFault:
        return StorageDeath()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        first, *others = super().judge(case, directory)
        return [first, check_rpo(failovers(case, evidence), evidence), *others]


class VmStorageCutOff(VmReplicaFailover):
    """A host loses the way to the disks, and nothing else."""

    name = "vm-storage-cut-off"
    must_hold = "host cut off from the storage for 5 s: its VMs wait and go on, none is started anew, no tick is lost"
    default_trials = 3
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 20_000}
    storages = (names.STORAGE,)

    def fault(self) -> HostFault:
        return StorageCutOff()


class VmControlPlaneRestart(_AllGoOn):
    """All agents and the whole store are killed at once."""

    name = "vm-control-plane-restart"
    must_hold = (
        "every agent and every member of the store is killed at once: all VMs go on, none is started anew or twice"
    )
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000}

    def fault(self) -> HostFault:
        return RestartControlPlane()

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        return self.ticks_seen(case, directory)


class ServiceRestart(VmControlPlaneRestart):
    """Each component by itself, and an order that needs all of them."""

    name = "service-restart"
    must_hold = (
        "store, pool, agents, identity server, API and console are killed in turn: the others reconnect by themselves, "
        "orders are carried out again, no VM is started anew"
    )
    default_trials = len(COMPONENTS)
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000, "back_max_ms": 20_000}

    def fault(self) -> HostFault:
        return RestartServices()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        times = [(order.trial, order.waited_ms) for order in _orders(case) if order.ok]
        never = [order.trial for order in _orders(case) if not order.ok]
        return [
            check_longest("back", times, never, case.plan.threshold("back_max_ms")),
            *super().judge(case, directory),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        back = [order.waited_ms for order in _orders(case) if order.ok]
        return ({"back_ms": back} if back else {}) | super().distributions(case, directory)


def _orders(case: Case) -> list[ServiceResumed]:
    return [event for event in case.record.events if isinstance(event, ServiceResumed)]
