"""Simulated watchers receive every event once and in order, and mutants that violate this are detected."""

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

from plasmacloud.chainfire.mvcc.watch_hub import WatchHub
from plasmacloud.chainfire.replica.applier import Applier
from plasmacloud.chainfire.tuning import Tuning
from plasmacloud.sim.clients.workload import REQUESTS
from plasmacloud.sim.options import FaultKind, Options, WorkloadOptions
from plasmacloud.sim.simulation import Simulation
from plasmacloud.sim.violation import Violation

RULE = "every event once, in order"
MAX_SEEDS = 40
MUTANTS = {
    "events told twice": breaks(RULE, machine_class=with_hub(TellsTwice)),
    "events out of order": breaks(RULE, machine_class=with_hub(TellsBackwards)),
    "progress that is none": breaks(RULE, machine_class=with_hub(PromisesProgress)),
    "watches that resume begin now": breaks(RULE, machine_class=with_hub(ForgetsThePast)),
    "half of a revision is told": breaks(RULE, machine_class=with_hub(TellsHalf)),
    "what is in a checkpoint is not told": breaks(RULE, machine_class=ForgetsCheckpoints),
    "a compaction takes deletions of its own revision": breaks(RULE, machine_class=LosesDeletions),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", MUTANTS)
def test_each_watch_mutant_violates_the_delivery_invariant(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS), f"not found with {MAX_SEEDS} seeds"


@pytest.mark.parametrize(("hub", "rule"), [(WatchHub, ""), (TellsTheFuture, RULE)])
def test_events_of_a_request_that_is_still_being_executed_are_found(
    hub: type[WatchHub], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watchers look in the middle of every request, which they rarely do by chance."""
    weights = tuple(int(request in ("write together", "delete together")) for request in REQUESTS)
    workload = WorkloadOptions(clients=2, think_s=0.1, together=10, weights=weights)
    options = Options(seed=1, workload=workload, tuning=Tuning(slice_keys=1), mean_gap_s={}, fault_phase_s=2.0)
    simulation = Simulation(options, member_class=breaks(machine_class=with_hub(hub)).member_class)
    apply = Applier.run

    def apply_and_look(applier: Applier) -> None:
        apply(applier)
        for watcher in () if applier._machine.is_whole else simulation.watchers._watchers:
            try:
                simulation.watchers._watch(watcher, 100)
            except Violation as violation:
                simulation.cluster.fail(violation)

    monkeypatch.setattr(Applier, "run", apply_and_look)
    assert simulation.run().rule == rule


def test_watchers_keep_receiving_events_under_member_faults() -> None:
    kinds = (FaultKind.KILL, FaultKind.PARTITION, FaultKind.RESTART, FaultKind.PAUSE)
    simulation = Simulation(Options(seed=2, fault_phase_s=20.0, mean_gap_s=dict.fromkeys(kinds, 4.0)))
    outcome = simulation.run()
    assert not outcome.failed, outcome.text
    assert outcome.counts["answers to watchers"] > 50
    assert outcome.counts["watches begun"] > 10
