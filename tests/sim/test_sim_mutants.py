"""The simulator finds bugs: members with one promise broken each are found, by the rule that they break.

Control: without a mutant seeds pass, so it is the mutant that is found, and not the bad luck of a run.
"""

from typing import Any, NamedTuple

import msgspec
import pytest
from mutants import (
    AcknowledgesBeforeSync,
    AppliesTwice,
    BelievesEverybody,
    CommitsEarlierTerms,
    CompactsTooFar,
    ConflictsStay,
    GivesUpCommands,
    HeartbeatCommitsTooMuch,
    InstallsOverNewerState,
    InstallsWithNewLog,
    LeaderCountsItselfEarly,
    LearnersCommit,
    LeavesJointEarly,
    MembershipNotSaved,
    NeverStands,
    NeverSyncs,
    OwnCommandsDiffer,
    PreVoteRaisesTerm,
    ReadsAtOnce,
    ReadsBeforeApplied,
    ReadsBeforeOwnEntry,
    ReadsLocally,
    SessionsNotSaved,
    SkipsDamage,
    StaleAppendCuts,
    StaleLeaderIsHeard,
    TwoChangesAtOnce,
    VoteBeforeSync,
    VoteNotPersisted,
    VotesForAnyLog,
    VotesTwice,
    WinsWithHalf,
)
from noted_seeds import find_with_seeds
from rule_breakers import drawn_without_upgrades

from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.simulation import Simulation


class Mutant(NamedTuple):
    """``rules``: those it breaks.

    ``decay``: it shows only where disks are bad, and what they lose has not been saved elsewhere by chance.
    """

    member_class: type[RunningMember]
    rules: frozenset[str]
    decay: bool = False

    def options(self, seed: int) -> Options:
        """What is drawn for the seed; for some with what they need."""
        options = drawn_without_upgrades(seed)
        if not self.decay:
            return options
        gaps = {**options.mean_gap_s, FaultKind.CORRUPT: 10.0, FaultKind.POWER: 10.0}
        return msgspec.structs.replace(options, checkpoint_interval_s=30.0, mean_gap_s=gaps)


OWN_TERM = "a leader counts only entries of its own term"
ELECTED = "a leader has the votes of a majority"
ONE_CHANGE = "one membership change at a time"
FOLLOWED = "only the leader of the term is followed"
CANDIDATE = "a term begins with a candidate"
SILENT = "a member that lost data stays silent"
FORGOTTEN = "a vote is never forgotten"
FALLS = "a term never falls"
COMPLETENESS = "leader completeness"
PROGRESS = "a healed majority makes progress"
CAUGHT_UP = "all members catch up"
QUORUM = "what is committed is on a majority of disks"
DURABLE = "what was acknowledged is durable"
MATCHING = "log matching"
HISTORY = "linearizability"
PAST = "no response is stale"
QUESTION = "a read sees all earlier commits"
DEFECT = "no defect"
MACHINE = "state machine safety"
BELIEVED = "no healthy disk is rejected"
REPEATED = "pending requests are resent"
REFUSED = "no healthy member is refused"
ON_DISK = "what counts as durable is on the disk"
SPOKEN = "a term is durable before it is used"
MODEL = "the store does what the model does"
GOOD_LOG = "votes go only to up-to-date logs"


def _mutant(*rules: str, decay: bool = False, **parts: Any) -> Mutant:
    return Mutant(type("MutantMember", (RunningMember,), parts), frozenset(rules), decay)


MUTANTS: dict[str, Mutant] = {
    "vote not persisted": _mutant(ON_DISK, FORGOTTEN, raft_class=VoteNotPersisted),
    "several votes in a term": _mutant(FORGOTTEN, raft_class=VotesTwice),
    "vote given before it is synced": _mutant(SPOKEN, FALLS, FORGOTTEN, raft_class=VoteBeforeSync),
    "vote for any log": _mutant(GOOD_LOG, raft_class=VotesForAnyLog),
    "pre-vote that raises the term": _mutant(CANDIDATE, raft_class=PreVoteRaisesTerm),
    "half of the votes elects": _mutant(ELECTED, raft_class=WinsWithHalf),
    "nobody stands for election": _mutant(PROGRESS, raft_class=NeverStands),
    "an earlier term's entry committed by counting": _mutant(OWN_TERM, raft_class=CommitsEarlierTerms),
    "learners count": _mutant(QUORUM, raft_class=LearnersCommit),
    "joint configuration left too early": _mutant(QUORUM, ELECTED, raft_class=LeavesJointEarly),
    "two membership changes at once": _mutant(ONE_CHANGE, raft_class=TwoChangesAtOnce),
    "log cut by a stale append": _mutant(DURABLE, raft_class=StaleAppendCuts),
    "conflicting entries stay": _mutant(MATCHING, raft_class=ConflictsStay),
    "stale leader's batch accepted": _mutant(FOLLOWED, raft_class=StaleLeaderIsHeard),
    "heartbeat commits beyond the match": _mutant(MATCHING, raft_class=HeartbeatCommitsTooMuch),
    "leader counts itself before its disk": _mutant(QUORUM, raft_class=LeaderCountsItselfEarly),
    "acknowledged before it is synced": _mutant(
        ON_DISK, DURABLE, QUORUM, COMPLETENESS, log_class=AcknowledgesBeforeSync
    ),
    "reads without confirmation": _mutant(HISTORY, PAST, QUESTION, raft_class=ReadsAtOnce),
    "reads before the leader's own entry": _mutant(HISTORY, PAST, QUESTION, raft_class=ReadsBeforeOwnEntry),
    "reads from the local state": _mutant(HISTORY, PAST, QUESTION, replica_class=ReadsLocally),
    "reads before they are applied": _mutant(HISTORY, PAST, QUESTION, replica_class=ReadsBeforeApplied),
    "a batch that comes twice is applied twice": _mutant(MODEL, machine_class=AppliesTwice),
    "sessions not in the checkpoint": _mutant(MACHINE, HISTORY, REFUSED, machine_class=SessionsNotSaved),
    "snapshot that forgets the membership": _mutant(MACHINE, machine_class=MembershipNotSaved),
    "commands do more where a client waits": _mutant(MODEL, machine_class=OwnCommandsDiffer),
    "log shortened beyond the checkpoint": _mutant(BELIEVED, log_class=CompactsTooFar),
    "log never synced": _mutant(ON_DISK, BELIEVED, DURABLE, FALLS, log_class=NeverSyncs),
    "damage in the log taken for a torn end": _mutant(DURABLE, FALLS, FORGOTTEN, decay=True, log_class=SkipsDamage),
    "installation forgets term and vote": Mutant(InstallsWithNewLog, frozenset({FORGOTTEN, FALLS, DURABLE})),
    "snapshot installed over newer state": Mutant(InstallsOverNewerState, frozenset({DURABLE})),
    "emptied disks are believed": _mutant(SILENT, register_class=BelievesEverybody),
    "commands not sent to the next leader": _mutant(REPEATED, PROGRESS, CAUGHT_UP, replica_class=GivesUpCommands),
}

MAX_SEEDS = 24


def finds(name: str, seed: int) -> bool:
    """Whether the seed finds the mutant by one of its rules, and with something to read."""
    mutant = MUTANTS[name]
    outcome = Simulation(mutant.options(seed), member_class=mutant.member_class).run()
    if not outcome.failed or outcome.rule not in mutant.rules:
        return False  # another rule may see its traces first; that is no proof that this one would
    assert outcome.last_words
    assert outcome.rule != "linearizability" or outcome.counterexample
    return True


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_found(name: str) -> None:
    seeds = range(1, 1 + MAX_SEEDS)
    assert find_with_seeds(lambda seed: finds(name, seed), seeds), f"not found with {MAX_SEEDS} seeds"


@pytest.mark.extended
def test_without_a_mutant_a_run_on_decaying_disks_passes() -> None:
    outcome = Simulation(Mutant(RunningMember, frozenset(), decay=True).options(2)).run()
    assert not outcome.failed, outcome.text
