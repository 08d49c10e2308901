"""Execution of one round of a storm schedule on a rig."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from itertools import groupby

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.partition import CutLinks
from plasmacloud.lab.faults.pause import Freeze
from plasmacloud.lab.faults.process import kill, terminate
from plasmacloud.lab.scenarios.storm.schedule import CUTS, LEADER, Kind, PlannedFault, roles
from plasmacloud.sandbox.network.base import DirectedLink, both, isolate

_LONGEST_IDLE_S = 5.0
"""How long a cut waits for a packet to block. After an earlier cut, TCP's backoff can leave a link idle for seconds."""


def name_nodes(leader: str, nodes: Sequence[str]) -> dict[str, str]:
    """Map the role names of a schedule to nodes. ``leader`` is empty if the leader is unknown."""
    first = leader or nodes[0]
    return dict(zip(roles(len(nodes)), [first, *(node for node in nodes if node != first)], strict=True))


def links_of(kind: Kind, node: str, leader: str, nodes: Sequence[str]) -> tuple[DirectedLink, ...]:
    """Return the links that a network fault cuts. A deaf node cannot receive, and a mute node cannot send."""
    match kind:
        case Kind.DEAF:
            return tuple(way for way in isolate(node, nodes) if way.dst == node)
        case Kind.MUTE:
            return tuple(way for way in isolate(node, nodes) if way.src == node)
        case Kind.CUT_FROM_LEADER:
            return both(node, leader)
        case _:
            return isolate(node, nodes)


async def run_round(rig: Rig, faults: Sequence[PlannedFault], named: Mapping[str, str]) -> int:
    """Inject and undo all faults of a round on schedule, and return the time in ns at which the last one ended.

    The process faults of one node run in sequence, as do its network faults, so a node that is slow to exit is not
    killed again before its restart.
    """
    began = time.monotonic()
    present: list[frozenset[DirectedLink]] = []

    async def in_order(course: Sequence[PlannedFault]) -> None:
        for planned in course:
            fault = _fault(rig, planned, named, present)
            await asyncio.sleep(began + planned.at_s - time.monotonic())
            rig.record_unexpected_exits(rig.cluster.processes())
            await fault.inject(rig)
            await asyncio.sleep(began + planned.end_s - time.monotonic())
            await fault.undo(rig)

    def place(fault: PlannedFault) -> tuple[str, bool]:
        return fault.node, fault.fault in CUTS

    ordered = sorted(faults, key=lambda fault: (place(fault), fault.at_s))
    courses = [asyncio.create_task(in_order([*course])) for _, course in groupby(ordered, key=place)]
    try:
        await asyncio.gather(*courses)
    finally:
        for course in courses:
            course.cancel()
    return time.monotonic_ns()


def _fault(
    rig: Rig, planned: PlannedFault, named: Mapping[str, str], present: list[frozenset[DirectedLink]]
) -> Fault[Rig]:
    node = named[planned.node]
    match planned.fault:
        case Kind.KILL:
            return kill(node)
        case Kind.RESTART:
            return terminate(node)
        case Kind.FREEZE:
            return Freeze(node)
        case kind:
            ways = links_of(kind, node, named[LEADER], rig.cluster.names)
            return CutLinks(kind.value, node, ways, max(planned.for_s, _LONGEST_IDLE_S), present)
