"""Full disks and exceeded quotas: writes are refused and go on, and members that get it wrong are found."""

import pytest
from rule_breakers import breaks, is_found

from plasmacloud.chainfire.replica.disk_space import DiskSpace
from plasmacloud.chainfire.replica.quota import Quota
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.simulation import Simulation

RESUME = "writes resume when there is space"
MAX_SEEDS = 6


@pytest.mark.extended
@pytest.mark.parametrize("kind", [FaultKind.FULL_DISKS, FaultKind.QUOTA])
def test_writes_are_refused_without_space_and_then_resume(kind: FaultKind) -> None:
    outcome = Simulation(Options(seed=1, fault_phase_s=40.0, mean_gap_s={kind: 8.0, FaultKind.KILL: 8.0})).run()
    assert not outcome.failed, outcome.text
    assert outcome.counts["refused for want of space"] > 10


class NeverSeesSpaceAgain(DiskSpace):
    """Keeps refusing writes after space is freed."""

    def _is_blocked(self) -> bool:
        return self.blocked or super()._is_blocked()


class RefusesForEver(Replica):
    space_class = NeverSeesSpaceAgain


class ForgetsNobody(DiskSpace):
    """Ignores a peer's report that it has space again."""

    def on_space_report(self, sender: int, frame: bytes) -> None:
        if frame[1]:
            super().on_space_report(sender, frame)
            self._others[sender] = (self._others[sender][0], float("inf"))


class BearsGrudges(Replica):
    space_class = ForgetsNobody


class NeverKeepsItAgain(Quota):
    """A quota that was exceeded once is exceeded for ever."""

    def check(self, unsaved_bytes: int) -> bool:
        self.exceeded = self.exceeded or super().check(unsaved_bytes)
        return self.exceeded


class RemembersQuotas(Replica):
    class space_class(DiskSpace):
        def __init__(self, replica: Replica, wal: Wal) -> None:
            super().__init__(replica, wal)
            self.quota = NeverKeepsItAgain(replica.config.quota_bytes)


@pytest.mark.parametrize(
    ("replica_class", "kind"),
    [
        (RefusesForEver, FaultKind.FULL_DISKS),
        (BearsGrudges, FaultKind.FULL_DISKS),
        (RefusesForEver, FaultKind.QUOTA),
        (RemembersQuotas, FaultKind.QUOTA),
    ],
)
def test_a_mutant_that_never_resumes_writes_is_found(replica_class: type[Replica], kind: FaultKind) -> None:
    assert is_found(breaks(RESUME, kind, replica_class=replica_class), MAX_SEEDS)
