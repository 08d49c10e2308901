"""wan: each node is a separate site behind a WAN link, and the sites are isolated one at a time."""

from typing import Final

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.partition import CutLinks
from plasmacloud.lab.scenarios.sustained_fault import HELD_S, SustainedFaultScenario
from plasmacloud.sandbox.network.base import isolate
from plasmacloud.sandbox.network.impairment import Impairment

FAR: Final = Impairment(delay_ms=50, jitter_ms=5, loss=0.01)
"""The impairment of a WAN link, in each direction."""


class SiteCutOff(CutLinks):
    """A partition that counts as proven only if the remaining traffic crosses the impaired links."""

    async def proof(self, rig: Rig) -> tuple[bool, str]:
        assert rig.cluster.network is not None
        landed, said = await super().proof(rig)
        carried = (await rig.cluster.network.carried()).values()
        packets, lost = sum(each.packets for each in carried), sum(each.lost for each in carried)
        return landed and packets > 0, f"{said}; between the sites ({FAR}) {packets} delivered, {lost} lost"


class Wan(SustainedFaultScenario):
    """Impairs the links from the start, so that the cluster forms, fails over and catches up under WAN conditions."""

    name = "wan"
    must_hold = (
        "100 ms round trip and 1 % packet loss between sites, and one site is isolated: service continues, no "
        "acknowledged write is lost"
    )
    cuts = True
    only_cuts = True
    rate_max_per_s = 50
    op_timeout_min_ms = 1500

    async def prepare(self, rig: Rig) -> None:
        assert rig.cluster.network is not None
        await super().prepare(rig)
        names = rig.cluster.names
        await rig.cluster.network.impair({way for name in names for way in isolate(name, names)}, FAR)

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        leader = leadership.node or rig.cluster.names[0]
        site = leader if trial % 2 else rig.rng.choice(rig.cluster.others(leader))
        return SiteCutOff("site-cut-off", site, isolate(site, rig.cluster.names), rig.plan.allowing_stalls(HELD_S), [])
