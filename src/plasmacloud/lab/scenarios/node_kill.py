"""node-kill: any node crashes under load, for systems in which nobody can say who leads, or nobody does."""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.failover import FailoverScenario


class NodeKill(FailoverScenario):
    """SIGKILL of one node after the other; the order of each round is drawn."""

    name = "node-kill"
    must_hold = "SIGKILL of any node under load: writes succeed again in time, nothing is lost, the node rejoins"
    default_trials = 20
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 5000, "rejoin_max_ms": 30_000}
    any_node = True

    def __init__(self) -> None:
        self._round: list[str] = []

    async def drive(self, rig: Rig) -> None:
        self._round = []
        await super().drive(rig)

    def fault(self, rig: Rig, leadership: Leadership) -> Fault:
        if not self._round:
            self._round = rig.cluster.others()
            rig.rng.shuffle(self._round)
        return kill(self._round.pop())
