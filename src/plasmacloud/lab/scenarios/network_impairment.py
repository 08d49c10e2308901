"""The delay, loss, rate and flapping scenarios, in which the network between the nodes is degraded."""

from typing import Final

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.impairment import Flapping, ImpairLinks
from plasmacloud.lab.scenarios.sustained_fault import SustainedFaultScenario
from plasmacloud.sandbox.network.impairment import Impairment

LATE: Final = Impairment(delay_ms=25, jitter_ms=10)
LOSSY: Final = Impairment(loss=0.1)
NARROW: Final = Impairment(bytes_per_s=125_000)


class _ImpairmentScenario(SustainedFaultScenario):
    """Applies the same impairment to all links between the nodes."""

    impairment: Impairment
    cuts = True
    only_cuts = True
    rate_max_per_s = 200

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        return ImpairLinks(self.name, self.impairment)


class Delay(_ImpairmentScenario):
    """Adds latency, as between two sites."""

    name = "delay"
    impairment = LATE
    must_hold = "25 ms of delay with jitter between the nodes, in each direction: service continues, nothing is lost"


class Loss(_ImpairmentScenario):
    """Drops packets, as a faulty cable does."""

    name = "loss"
    impairment = LOSSY
    must_hold = "10 % packet loss between the nodes: service continues, no acknowledged write is lost"


class Rate(_ImpairmentScenario):
    """Limits the bandwidth, as on a congested link."""

    name = "rate"
    impairment = NARROW
    must_hold = "1 Mbit/s between the nodes: service continues, nothing is lost"


class FlappingLink(SustainedFaultScenario):
    """Flaps the link of the leader and of a follower in alternate trials."""

    name = "flapping"
    must_hold = "a node's link flaps several times a second: service continues, nothing is lost"
    cuts = True
    only_cuts = True

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        leader = leadership.node or rig.cluster.names[0]
        return Flapping(leader if trial % 2 else rig.rng.choice(rig.cluster.others(leader)), rig.rng)
