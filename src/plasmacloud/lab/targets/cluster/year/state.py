"""The state that the events of a year share."""

from collections.abc import Callable
from dataclasses import dataclass

from plasmacloud.lab.targets.cluster.storm.schedule import PROJECT
from plasmacloud.lab.targets.cluster.storm.state import Storm
from plasmacloud.lab.targets.cluster.year.deployment import YearDeployment
from plasmacloud.lab.targets.cluster.year.observations import YearObservations
from plasmacloud.lab.targets.cluster.year.reference_vm import ReferenceVm
from plasmacloud.verify.events import AnyEvent


@dataclass
class Year:
    """The cluster with its model. ``record`` records an event of the lab."""

    storm: Storm
    deployment: YearDeployment
    observations: YearObservations
    record: Callable[..., AnyEvent]
    reference: ReferenceVm | None = None

    @property
    def month(self) -> int:
        return self.storm.journal.round

    @property
    def residents(self) -> list[str]:
        """The small guests that stay all year."""
        return [f"web{number}" for number in range(self.storm.plan.clients - len(self.visitors(0)))]

    @property
    def important(self) -> list[str]:
        """The residents that have snapshots and backups."""
        return self.residents[::5]

    def visitors(self, month: int) -> list[str]:
        """Return the guests that live for one month. Their names never return, so whatever they leave accumulates."""
        return [f"job{month}x{number}@{PROJECT}" for number in range(max(1, self.storm.plan.clients // 10))]

    def group_of(self, vm: str) -> str:
        """Return a resident's anti-affinity group, which has one VM for each host. Any other VM is on its own."""
        return f"tier{self.residents.index(vm) // len(self.deployment.hosts)}" if vm in self.residents else vm

    def host_of(self, vm: str) -> str:
        """Return the host on whose console a guest has last reported a write."""
        return self.storm.consoles.guest(self.storm.disks[vm].uuid).host
