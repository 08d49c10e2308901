"""The lease guarantees hold in the simulator, and mutants that violate them are detected."""

from typing import Any

import pytest
from mutants_leases import (
    AnyTermEndsLeases,
    GivesNoNewTime,
    KeysStayAttached,
    RenewsMarkedLeases,
    RenewsNothing,
    RenewsWithoutAsking,
)
from noted_seeds import find_with_seeds

from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.sim.options import FaultKind, Options, WorkloadOptions
from plasmacloud.sim.simulation import Simulation, SimulationOutcome

MAX_SEEDS = 12
IN_TIME = "a lease never expires early"
CONFIRMED = "a renewal is confirmed by a leader"
WHOLE = "an ended lease deletes exactly its keys"
KINDS = (FaultKind.PARTITION, FaultKind.PAUSE, FaultKind.ISOLATE_EACH_LEADER, FaultKind.SILENT_DROP)


def run(seed: int, *kinds: FaultKind, **parts: Any) -> SimulationOutcome:
    """A run with many holders; ``parts`` of the members are mutants."""
    options = Options(seed=seed, workload=WorkloadOptions(clients=1, holders=6), mean_gap_s=dict.fromkeys(kinds, 4.0))
    return Simulation(options, member_class=type("MutantMember", (RunningMember,), parts)).run()


def test_leases_are_granted_renewed_and_end_while_leaders_come_and_go() -> None:
    outcome = run(1, *KINDS)
    assert not outcome.failed, "\n".join([outcome.text, *outcome.last_words])
    assert outcome.counts["leases granted"] > 20
    assert outcome.counts["leases renewed"] > 100


@pytest.mark.parametrize(
    ("rules", "kinds", "parts"),
    [
        ({CONFIRMED}, KINDS, {"replica_class": RenewsWithoutAsking}),
        ({IN_TIME}, (), {"replica_class": RenewsNothing}),
        ({IN_TIME}, KINDS, {"replica_class": GivesNoNewTime}),
        ({IN_TIME}, KINDS, {"replica_class": RenewsMarkedLeases}),
        ({WHOLE}, (), {"machine_class": KeysStayAttached}),
        ({"the store does what the model does", WHOLE}, KINDS, {"machine_class": AnyTermEndsLeases}),
    ],
    ids=[
        "renewals without confirmation",
        "renewals that change nothing",
        "leaders that give no new time",
        "idle marks that are not withdrawn",
        "keys that stay",
        "judgements that outlive",
    ],
)
def test_each_lease_mutant_violates_its_invariant(
    rules: set[str], kinds: tuple[FaultKind, ...], parts: dict[str, Any]
) -> None:
    assert find_with_seeds(lambda seed: run(seed, *kinds, **parts).rule in rules, range(1, 1 + MAX_SEEDS))
