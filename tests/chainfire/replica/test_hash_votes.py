"""Who is found to hold other data than the rest, and who never is."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.replica.hash_votes import HashReport, HashVotes, Verdict, decode_report, judge
from plasmacloud.chainfire.state.hash_command import HashId

RIGHT, WRONG, OTHER = b"r" * 16, b"w" * 16, b"o" * 16
THREE = frozenset({1, 2, 3})


def summary(digest: bytes, number: int = 1) -> HashReport:
    return HashReport(summary_at=HashId(2, number), summary=digest)


def records(digest: bytes, number: int = 1) -> HashReport:
    return HashReport(records_at=HashId(2, number), records=digest)


@pytest.mark.parametrize(
    ("digests", "verdict"),
    [
        ({}, None),
        ({1: RIGHT}, None),
        ({1: RIGHT, 2: RIGHT}, Verdict()),
        ({1: RIGHT, 2: RIGHT, 3: WRONG}, Verdict(corrupt=frozenset({3}))),
        ({1: RIGHT, 2: RIGHT, 9: WRONG}, Verdict(corrupt=frozenset({9}))),  # a learner
        ({1: RIGHT, 9: WRONG}, None),
        ({1: RIGHT, 3: WRONG}, Verdict(disputed=frozenset({1, 3}))),
        ({1: RIGHT, 2: WRONG, 3: OTHER}, Verdict(disputed=THREE)),
    ],
)
def test_a_majority_of_the_voters_is_right(digests: dict[int, bytes], verdict: Verdict | None) -> None:
    assert judge(digests, THREE) == verdict


def test_two_that_differ_accuse_nobody() -> None:
    assert judge({1: RIGHT, 2: WRONG}, {1, 2}) == Verdict(disputed=frozenset({1, 2}))


@pytest.mark.parametrize("order", list(permutations([1, 2, 3])))
def test_in_whatever_order_they_speak(order: tuple[int, ...]) -> None:
    votes = HashVotes()
    for member in order:
        votes.record(member, summary(WRONG if member == 2 else RIGHT), THREE)
    assert (votes.corrupt, votes.disputed) == ({2}, frozenset())


def test_who_has_noted_nothing_at_a_place_is_not_judged_there() -> None:
    votes = HashVotes()
    votes.record(3, summary(WRONG, 1), THREE)
    for member in (1, 2):
        votes.record(member, summary(RIGHT, 2), THREE)
    assert not votes.corrupt | votes.disputed


def test_a_record_that_was_lost_is_remembered_while_the_summaries_agree() -> None:
    votes = HashVotes()
    for member in THREE:
        votes.record(member, records(WRONG if member == 1 else RIGHT), THREE)
    for member in THREE:
        votes.record(member, summary(RIGHT, 2), THREE)
    assert votes.corrupt == {1}


def test_who_has_confessed_is_corrupt_until_it_has_other_data() -> None:
    votes = HashVotes()
    for member in THREE:
        votes.record(member, records(WRONG if member == 1 else RIGHT), THREE)
    votes.record(1, records(WRONG)._replace(corrupt=True), THREE)
    assert votes.corrupt == {1}
    votes.record(1, HashReport(), THREE)
    assert not votes.corrupt | votes.disputed


def test_a_dispute_ends_when_one_side_has_other_data() -> None:
    votes = HashVotes()
    for member, digest in ((1, RIGHT), (2, WRONG)):
        votes.record(member, records(digest), {1, 2})
    assert votes.disputed == {1, 2}
    for member in (1, 2):
        votes.record(member, records(RIGHT, 2), {1, 2})
    assert not votes.disputed


@given(
    st.lists(st.tuples(st.integers(1, 5), st.integers(1, 30), st.booleans()), max_size=200),
    st.integers(1, 5),
)
def test_nobody_is_accused_while_all_hold_the_same(said: list[tuple[int, int, bool]], voters: int) -> None:
    """Whatever is lost, late or said again."""
    votes = HashVotes()
    for member, number, is_summary in said:
        digest = b"%16d" % number
        votes.record(member, (summary if is_summary else records)(digest, number), set(range(1, voters + 1)))
        assert not votes.corrupt | votes.disputed


def test_a_word_survives_the_wire_and_others_are_ignored() -> None:
    word = HashReport(True, HashId(7, 3), RIGHT, HashId(6, 1), WRONG)
    data = word.encode()
    assert decode_report(data) == word
    assert decode_report(b"\x09" + data[1:]) is None
    assert decode_report(data[:-1]) is None
