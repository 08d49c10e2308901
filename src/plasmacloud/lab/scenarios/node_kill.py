"""node-kill: any node crashes under load. This is for systems that have no leader or do not report one."""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.failover import FailoverScenario


class NodeKill(FailoverScenario):
    """Sends SIGKILL to each node in turn, in a new random order for each round."""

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

    def fault(self, rig: Rig, leadership: Leadership) -> Fault[Rig]:
        if not self._round:
            self._round = rig.cluster.others()
            rig.rng.shuffle(self._round)
        return kill(self._round.pop())
