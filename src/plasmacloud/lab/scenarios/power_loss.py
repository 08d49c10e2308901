"""power-loss: every node loses power at the same instant under load, and starts again.

All processes are killed at once, so nothing acknowledged can come back from another node's memory. Then the files of
each node are rolled back to their last sync, so a system that acknowledges a write before fsync fails.
"""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.power import PowerCut
from plasmacloud.lab.scenarios.failover import FailoverScenario


class PowerLoss(FailoverScenario):
    """Cuts the power of all nodes, then restarts them."""

    name = "power-loss"
    must_hold = "all nodes lose power at once under load: every acknowledged write is present after the restart"
    default_trials = 10
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 30_000, "rejoin_max_ms": 60_000}
    restart_at_once = True
    cuts_power = True

    def fault(self, rig: Rig, leadership: Leadership) -> Fault[Rig]:
        return PowerCut(rig.cluster.names)
