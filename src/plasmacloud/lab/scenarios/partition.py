"""partition: the network between the nodes is partitioned in each of the common shapes.

In every shape a majority stays connected, or one node reaches all others, so service must continue. Clients can always
reach all nodes, so any node that believes it is the leader is put to the test.
"""

from collections.abc import Sequence
from enum import StrEnum

from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.partition import CutLinks
from plasmacloud.lab.scenarios.sustained_fault import HELD_S, SustainedFaultScenario
from plasmacloud.sandbox.network.base import DirectedLink, both, isolate


class Shape(StrEnum):
    """The shape of a network partition."""

    LEADER_ALONE = "leader-alone"
    FOLLOWER_ALONE = "follower-alone"
    HALVES = "halves"
    BRIDGE = "bridge"
    LEADER_MUTE = "leader-mute"
    LEADER_DEAF = "leader-deaf"
    FOLLOWER_MUTE = "follower-mute"
    FOLLOWER_DEAF = "follower-deaf"


def shapes(nodes: int) -> list[Shape]:
    """Return the distinct shapes for a cluster size. With three nodes, halves is the same as leader-alone."""
    return [shape for shape in Shape if shape is not Shape.HALVES or nodes > 3]


def victim(shape: Shape, leader: str, nodes: Sequence[str]) -> str:
    """Return the node that a shape affects: the leader, or the first follower."""
    followers = [node for node in nodes if node != leader]
    return followers[0] if shape.startswith("follower") else leader


def links_to_cut(shape: Shape, leader: str, nodes: Sequence[str]) -> tuple[DirectedLink, ...]:
    """Return the links that a shape cuts in a cluster of at least three nodes.

    The smaller half contains the leader. A bridge is one node that both halves can reach. A mute node cannot send, and
    a deaf node cannot receive.
    """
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


class Partition(SustainedFaultScenario):
    """Applies each partition shape in turn."""

    name = "partition"
    must_hold = (
        "an isolated leader or follower, split halves, a bridge node, and one-way partitions: service continues, "
        "nothing is lost, one leader in each term"
    )
    default_trials = 14
    cuts = True
    only_cuts = True

    def fault(self, rig: Rig, leadership: Leadership, trial: int) -> Fault[Rig]:
        nodes = rig.cluster.names
        leader = leadership.node or rig.rng.choice(nodes)
        possible = shapes(len(nodes))
        shape = possible[(trial - 1) % len(possible)]
        proof_s = rig.plan.allowing_stalls(HELD_S)
        return CutLinks(shape.value, victim(shape, leader, nodes), links_to_cut(shape, leader, nodes), proof_s, [])
