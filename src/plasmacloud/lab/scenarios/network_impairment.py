"""delay, loss, rate and flapping: the network between the nodes is there, and is no good."""

from typing import Final

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.impairment import BadLines, Flapping
from plasmacloud.lab.sandbox.network.impairment import Impairment
from plasmacloud.lab.scenarios.sustained_fault import HeldFaultScenario

LATE: Final = Impairment(delay_ms=25, jitter_ms=10)
LOSSY: Final = Impairment(loss=0.1)
NARROW: Final = Impairment(bytes_per_s=125_000)


class _BadLines(HeldFaultScenario):
    """The same for all lines between all nodes."""

    impairment: Impairment
    cuts = True
    only_cuts = True
    rate_max_per_s = 200

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault:
        return BadLines(self.name, self.impairment)


class Delay(_BadLines):
    """As between sites."""

    name = "delay"
    impairment = LATE
    must_hold = (
        "everything between the nodes takes 25 ms, more or less, in each direction: service goes on, nothing is lost"
    )


class Loss(_BadLines):
    """As on a bad cable."""

    name = "loss"
    impairment = LOSSY
    must_hold = (
        "a tenth of what passes between the nodes is lost: service goes on, and none of the acknowledged writes is"
    )


class Rate(_BadLines):
    """As on a line that others use, too."""

    name = "rate"
    impairment = NARROW
    must_hold = "1 Mbit/s between the nodes: service goes on, nothing is lost"


class FlappingCable(HeldFaultScenario):
    """The leader's first, then a follower's."""

    name = "flapping"
    must_hold = "the cable of a node comes and goes several times a second: service goes on, nothing is lost"
    cuts = True
    only_cuts = True

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault:
        leader = leadership.node or rig.cluster.names[0]
        return Flapping(leader if trial % 2 else rig.rng.choice(rig.cluster.others(leader)), rig.rng)
