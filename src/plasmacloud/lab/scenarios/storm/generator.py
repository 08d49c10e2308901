"""Generation of a storm's faults from a seed, never affecting more nodes at once than the cluster tolerates."""

import random
from collections.abc import Sequence
from typing import Final

from plasmacloud.lab.scenarios.storm.schedule import CUTS, LEADER, Kind, PlannedFault, numbered, problems, roles

LEADER_SHARE: Final = 0.5
"""The probability that a round hits the leader, on which the cluster depends most."""
FAULTS_OF_A_NODE: Final = (1, 3)
_BEGIN_S: Final = (0.0, 0.4)
_SHORTEST_S: Final = 0.2
_LONGEST_S: Final = 2.0
_ELECTION_TIMEOUTS: Final = 3
"""A silent node is detected only if the silence lasts longer than an election timeout."""
_PAUSE_S: Final = (0.1, 1.0)


def survivable(nodes: int) -> int:
    """Return how many nodes may be faulty at once: fewer than half, but at least one."""
    return max(1, (nodes - 1) // 2)


def draw(
    seed: int, *, nodes: int, rounds: int, kinds: Sequence[Kind], election_timeout_s: float
) -> tuple[PlannedFault, ...]:
    """Generate the faults of all rounds.

    Each round hits at most `survivable` nodes with up to three faults each. A process fault and a network fault on the
    same node may overlap.
    """
    assert kinds
    rng = random.Random(f"{seed}/storm")
    longest_s = max(_LONGEST_S, _ELECTION_TIMEOUTS * election_timeout_s)
    faults: list[PlannedFault] = []
    for number in range(1, rounds + 1):
        for node in _victims(rng, nodes):
            faults += _node_faults(rng, number, node, nodes, kinds, longest_s)
    return numbered(faults)


def _victims(rng: random.Random, nodes: int) -> list[str]:
    """Pick the nodes that one round hits."""
    _, *followers = roles(nodes)
    count = rng.randint(1, survivable(nodes))
    if followers and rng.random() >= LEADER_SHARE:
        return rng.sample(followers, min(count, len(followers)))
    return [LEADER, *rng.sample(followers, count - 1)]


def _node_faults(
    rng: random.Random, number: int, node: str, nodes: int, kinds: Sequence[Kind], longest_s: float
) -> list[PlannedFault]:
    """Generate the faults of one node in one round."""
    faults: list[PlannedFault] = []
    free_s = dict.fromkeys((True, False), rng.uniform(*_BEGIN_S))  # next free time, keyed by "is a cut"
    possible = [kind for kind in kinds if kind is not Kind.CUT_FROM_LEADER or node != LEADER]
    for _ in range(rng.randint(*FAULTS_OF_A_NODE)):
        kind = rng.choice(possible)
        at_s = round(free_s[kind in CUTS] + rng.uniform(*_PAUSE_S), 2)
        fault = PlannedFault(number, at_s, kind, node, round(rng.uniform(_SHORTEST_S, longest_s), 2))
        assert not [*problems(fault, nodes, faults)]
        faults.append(fault)
        free_s[kind in CUTS] = fault.end_s
    return faults
