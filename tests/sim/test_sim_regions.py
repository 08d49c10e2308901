"""FlareDB's Raft groups keep their invariants, and mutants that violate them are detected."""

from collections import Counter

import pytest

from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.groups.group_member import GroupMember
from plasmacloud.flaredb.groups.multi_raft import MultiRaft
from plasmacloud.raft.errors import StateLost
from plasmacloud.sim.regions import RegionRuleBroken, RegionSimulation

TURN = MultiRaft.turn


def run(seeds):
    counts = Counter()
    for seed in seeds:
        simulation = RegionSimulation(seed)
        simulation.run()
        counts += simulation.counts
    return counts


def test_region_invariants_hold_and_seeds_are_reproducible():
    counts = run(range(12))
    assert min(counts[what] for what in ("writes", "reads", "crashes", "moves", "rebuilds")) > 20
    assert run([3]) == run([3])


@pytest.mark.parametrize(
    ("where", "name", "mutant"),
    [
        (MultiRaft, "turn", lambda self, _durable: TURN(self, self.sequence + 1)),
        (GroupMember, "read", lambda _self, outcome: outcome(b"")),
        (GroupMember, "adopted", lambda *_: None),
        (GroupState, "replay", lambda *_: None),
    ],
    ids=["answers before the sync", "reads without asking", "takes no checkpoint", "forgets the log"],
)
def test_a_mutant_is_found(monkeypatch, where, name, mutant):
    monkeypatch.setattr(where, name, mutant)
    with pytest.raises((RegionRuleBroken, StateLost)):
        run(range(12))
