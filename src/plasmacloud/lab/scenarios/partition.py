"""partition: the network between the nodes is cut, in every shape in which that happens.

In each of them a majority can still reach each other, or one node reaches everybody, so service has to go on. Clients
reach all nodes all the time: whoever believes that it leads is asked to prove it.
"""

from collections.abc import Sequence
from enum import StrEnum

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.partition import CutWays
from plasmacloud.lab.sandbox.network.base import Way, both, isolate
from plasmacloud.lab.scenarios.sustained_fault import HELD_S, HeldFaultScenario


class Shape(StrEnum):
    """What is cut."""

    LEADER_ALONE = "leader-alone"
    FOLLOWER_ALONE = "follower-alone"
    HALVES = "halves"
    BRIDGE = "bridge"
    LEADER_MUTE = "leader-mute"
    LEADER_DEAF = "leader-deaf"
    FOLLOWER_MUTE = "follower-mute"
    FOLLOWER_DEAF = "follower-deaf"


def shapes(nodes: int) -> list[Shape]:
    """Those that differ: of three nodes, the smaller half is the leader alone."""
    return [shape for shape in Shape if shape is not Shape.HALVES or nodes > 3]


def victim(shape: Shape, leader: str, nodes: Sequence[str]) -> str:
    """Whom a shape is about: the leader, or the first of the others."""
    followers = [node for node in nodes if node != leader]
    return followers[0] if shape.startswith("follower") else leader


def cut_ways(shape: Shape, leader: str, nodes: Sequence[str]) -> tuple[Way, ...]:
    """The ways that a shape cuts between three nodes or more. The smaller half has the leader; a bridge is one node
    that both halves reach. Who is mute is not heard, who is deaf does not hear. Pure."""
    node = victim(shape, leader, nodes)
    match shape:
        case Shape.LEADER_ALONE | Shape.FOLLOWER_ALONE:
            return isolate(node, nodes)
        case Shape.LEADER_MUTE | Shape.FOLLOWER_MUTE:
            return tuple(way for way in isolate(node, nodes) if way.src == node)
        case Shape.LEADER_DEAF | Shape.FOLLOWER_DEAF:
            return tuple(way for way in isolate(node, nodes) if way.dst == node)
        case Shape.HALVES | Shape.BRIDGE:
            ordered = [leader, *(other for other in nodes if other != leader)]
            middle = (len(nodes) - 1) // 2
            larger = ordered[middle:-1] if shape is Shape.BRIDGE else ordered[middle:]
            return tuple(way for one in ordered[:middle] for other in larger for way in both(one, other))


class Partition(HeldFaultScenario):
    """One shape after the other."""

    name = "partition"
    must_hold = (
        "the leader or a follower alone, halves, a bridge, and nodes that are not heard or do not hear: service goes "
        "on, nothing is lost, one leader in each term"
    )
    default_trials = 14
    cuts = True
    only_cuts = True

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault:
        nodes = rig.cluster.names
        leader = leadership.node or rig.rng.choice(nodes)
        possible = shapes(len(nodes))
        shape = possible[(trial - 1) % len(possible)]
        return CutWays(shape.value, victim(shape, leader, nodes), cut_ways(shape, leader, nodes), HELD_S, [])
