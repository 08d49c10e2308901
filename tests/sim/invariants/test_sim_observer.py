"""Unit tests of the observer's invariants. `test_sim_mutants` checks that they detect faulty members."""

from typing import Any

import pytest

from plasmacloud.sim.invariants.observer import Observer
from plasmacloud.sim.runtime.clock import World
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.violation import Violation


def observer() -> Observer:
    return Observer(Trace(World()))


def test_a_second_vote_in_one_term_is_a_violation() -> None:
    watching = observer()
    watching.voted(1, 5, 2)
    watching.voted(1, 5, 2)
    watching.voted(1, 6, 3)
    with pytest.raises(Violation, match="a vote is never forgotten"):
        watching.voted(1, 5, 3)


def test_a_violation_names_its_rule() -> None:
    violation: Any = Violation("a rule", "and what broke it")
    assert (violation.rule, str(violation)) == ("a rule", "a rule: and what broke it")


def test_acknowledgements_go_to_the_leader_of_their_term() -> None:
    watching = observer()
    watching.leaders[5] = 2
    watching.acknowledged(1, 5, 10, 2)
    with pytest.raises(Violation, match="only the leader of the term is followed"):
        watching.acknowledged(1, 5, 10, 3)


def test_participation_after_data_loss_is_a_violation() -> None:
    watching = observer()
    watching.promised(1, 5)
    watching.took_part(1)
    watching.forgets(1)
    watching.took_part(2)
    with pytest.raises(Violation, match="a member that lost data stays silent"):
        watching.took_part(1)
