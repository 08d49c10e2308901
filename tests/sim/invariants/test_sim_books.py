"""Each invariant about a member's internal bookkeeping detects its mutant within a few seeds."""

import random
from pathlib import Path

import pytest
from mutants_books import (
    AsksOnce,
    ChangesTooEarly,
    CountsForEver,
    HandsOverForEver,
    KeepsNothing,
    KeepsWhatWasCut,
    KnowsItAll,
    LetsGo,
    MarksAnything,
    NewVotersAreEnough,
    OneForAll,
    SendsOnceOnly,
    SpeaksTooEarly,
    TermsCountAtOnce,
)
from mutants_rules import with_log, with_tracker
from rule_breakers import breaks, is_found

from plasmacloud.sim.options import FaultKind, Options, WorkloadOptions
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.simulation import Simulation

MAX_SEEDS = 12


ON_DISK = "what counts as durable is on the disk"
MUTANTS = {
    "one write vouches for all": breaks(ON_DISK, raft_class=with_log(OneForAll)),
    "terms are durable at once": breaks(ON_DISK, raft_class=TermsCountAtOnce),
    "answers before their term is durable": breaks("a term is durable before it is used", raft_class=SpeaksTooEarly),
    "cut changes are expected": breaks(
        "a log tracks its membership changes", FaultKind.ISOLATE_EACH_LEADER, raft_class=with_log(KeepsWhatWasCut)
    ),
    "changes in force that a crash forgets": breaks(
        "a configuration in force is never forgotten", FaultKind.REPLACE, raft_class=with_log(ChangesTooEarly)
    ),
    "committed and counted": breaks("uncommitted bytes are counted", raft_class=CountsForEver),
    "transfer without an end": breaks("a transfer of leadership ends", FaultKind.TRANSFER, raft_class=HandsOverForEver),
    "new voters keep their leader": breaks(
        "a leader without a quorum steps down",
        FaultKind.PARTITION_AFTER_RECONFIG,
        FaultKind.REPLACE,
        raft_class=with_tracker(NewVotersAreEnough),
    ),
    "lost appends": breaks("what a member lacks is sent", raft_class=SendsOnceOnly),
    "appends without an answer": breaks("an append is answered", raft_class=KnowsItAll),
    "questions asked once": breaks("pending requests are resent", replica_class=AsksOnce),
    "log shortened below a snapshot": breaks(
        "the log keeps entries after a snapshot in transit", log_class=KeepsNothing
    ),
    "marks without members": breaks("a truncation mark matches its index", log_class=MarksAnything),
    "leavers forgotten": breaks("removed members are ignored", FaultKind.LEAVE, machine_class=LetsGo),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_each_bookkeeping_mutant_violates_its_invariant(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS), f"not found with {MAX_SEEDS} seeds"


def test_torn_writes_and_interrupted_starts_occur_and_are_survived() -> None:
    counts: dict[str, int] = {}
    for seed in range(1, 5):
        options = Options(
            seed=seed,
            fault_phase_s=20.0,
            workload=WorkloadOptions(value_bytes=1500),  # one sector is not torn
            mean_gap_s={FaultKind.TORN_WRITE: 2.0, FaultKind.FALSE_START: 3.0},
        )
        outcome = Simulation(options).run()
        assert not outcome.failed, outcome.text
        for what, times in outcome.counts.items():
            counts[what] = counts.get(what, 0) + times
    assert counts["logs with a torn end"] > 2
    assert counts["false starts"] > 3


def test_would_survive_requires_a_synced_name_and_synced_data() -> None:
    disk, folder = SimDisk(random.Random(1)), Path("/data")
    disk.make_directory(folder)
    file = disk.create(folder / "a")
    assert not disk.would_survive(folder / "a", 0)  # neither the name is durable
    disk.sync_directory(folder)
    file.pwritev([b"x" * 10], 0)
    assert not disk.would_survive(folder / "a", 0)  # nor what was written
    file.fdatasync()
    assert disk.would_survive(folder / "a", 0)
    file.pwritev([b"y"], 5)
    assert disk.would_survive(folder / "a", 4)
    assert not disk.would_survive(folder / "a", 5)
    disk.rename(folder / "a", folder / "b")
    assert not disk.would_survive(folder / "b", 4)
