"""The corruption check finds a diverged member under any faults, and never reports a healthy one."""

from collections import Counter
from collections.abc import Collection, Mapping

import pytest
from rule_breakers import breaks, is_found

from plasmacloud.chainfire.replica.corruption_check import CorruptionCheck
from plasmacloud.chainfire.replica.hash_votes import HashReport, HashVotes
from plasmacloud.chainfire.state.hash_command import HashId, StateDigest
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.simulation import Simulation

NEVER = "a healthy member is never called corrupt"
MAX_SEEDS = 12
RESTART_FAULTS = (FaultKind.KILL, FaultKind.POWER, FaultKind.RESTART, FaultKind.PAUSE, FaultKind.PARTITION)


def run(seeds: range, *kinds: FaultKind) -> Mapping[str, int]:
    """What happened in these runs, all of which pass."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        options = Options(seed=seed, fault_phase_s=25.0, mean_gap_s=dict.fromkeys(kinds, 5.0), compare_s=0.5)
        outcome = Simulation(options).run()
        assert not outcome.failed, "\n".join([outcome.text, *outcome.last_words])
        counts.update(outcome.counts)
    return counts


def test_a_corrupt_member_is_found_and_rebuilt() -> None:
    counts = run(range(1, 4), FaultKind.ALTER, *RESTART_FAULTS)
    assert counts["alter"] > 2
    assert counts["members rebuilt"] > 2


@pytest.mark.parametrize(
    "kinds", [RESTART_FAULTS, (FaultKind.JOIN, FaultKind.REPLACE, FaultKind.WIPE), (FaultKind.UPGRADE,)]
)
def test_a_restarted_or_new_member_is_never_called_corrupt(kinds: tuple[FaultKind, ...]) -> None:
    assert "members rebuilt" not in run(range(1, 2), *kinds)


class ComparesAny(HashVotes):
    """Compares digests from different checks."""

    def record(self, member: int, word: HashReport, voters: Collection[int]) -> None:
        super().record(member, word._replace(summary_at=HashId(1, 1)), voters)


class NotesItsOwnLife(CorruptionCheck):
    """A digest has something in it that differs between members which hold the same."""

    def _note(self, noted: StateDigest) -> None:
        leaders = self._replica.request_stats.leaders_seen % 256
        super()._note(noted._replace(summary=bytes([leaders]) + noted.summary[1:]))


class AccusesNobody(HashVotes):
    """Ignores all digests."""

    def record(self, member: int, word: HashReport, voters: Collection[int]) -> None:
        pass


def with_votes(votes: type[HashVotes]) -> type[CorruptionCheck]:
    return type("MutantCheck", (CorruptionCheck,), {"votes_class": votes})


MUTANTS = {
    "states of different places": breaks(NEVER, FaultKind.ALTER, FaultKind.KILL, check_class=with_votes(ComparesAny)),
    "digests that depend on the life": breaks(NEVER, FaultKind.ALTER, FaultKind.KILL, check_class=NotesItsOwnLife),
    "nobody is ever accused": breaks("all members catch up", FaultKind.ALTER, check_class=with_votes(AccusesNobody)),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_of_the_corruption_check_is_found(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS), f"not found with {MAX_SEEDS} seeds"
