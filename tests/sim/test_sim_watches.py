"""The simulator's clients that watch hear every event once, in order: who tells them otherwise is found."""

import pytest
from mutants_watches import (
    ForgetsCheckpoints,
    ForgetsThePast,
    LosesDeletions,
    PromisesProgress,
    TellsBackwards,
    TellsHalf,
    TellsTheFuture,
    TellsTwice,
    with_hub,
)
from rule_breakers import breaks, is_found

from plasmacloud.sim.options import FaultKind, Options, draw_options
from plasmacloud.sim.simulation import Simulation

RULE = "every event once, in order"
MAX_SEEDS = 12
MUTANTS = {
    "events told twice": breaks(RULE, machine_class=with_hub(TellsTwice)),
    "events out of order": breaks(RULE, machine_class=with_hub(TellsBackwards)),
    "events of the future": breaks(RULE, machine_class=with_hub(TellsTheFuture)),
    "progress that is none": breaks(RULE, machine_class=with_hub(PromisesProgress)),
    "watches that resume begin now": breaks(RULE, machine_class=with_hub(ForgetsThePast)),
    "half of a revision is told": breaks(RULE, machine_class=with_hub(TellsHalf)),
    "what is in a checkpoint is not told": breaks(RULE, machine_class=ForgetsCheckpoints),
    "a compaction takes deletions of its own revision": breaks(RULE, machine_class=LosesDeletions),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", MUTANTS)
def test_the_rule_finds_who_breaks_it(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS), f"not found with {MAX_SEEDS} seeds"


def test_watchers_hear_much_whatever_happens_to_members() -> None:
    kinds = (FaultKind.KILL, FaultKind.PARTITION, FaultKind.RESTART, FaultKind.PAUSE)
    simulation = Simulation(Options(seed=2, fault_phase_s=20.0, mean_gap_s=dict.fromkeys(kinds, 4.0)))
    outcome = simulation.run()
    assert not outcome.failed, outcome.text
    assert outcome.counts["answers to watchers"] > 50
    assert outcome.counts["watches begun"] > 10


@pytest.mark.extended
def test_compactions_and_snapshots_are_among_what_happens() -> None:
    counts: dict[str, int] = {}
    for seed in range(1, 12):
        for kind, times in Simulation(draw_options(seed)).run().counts.items():
            counts[kind] = counts.get(kind, 0) + times
        if counts.get("watches ended by a compaction") and counts.get("snapshots installed"):
            return
    pytest.fail(f"not within these seeds: {counts}")
