"""Members compare digests to find the one whose data differs, without false alarms."""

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
def test_a_member_that_differs_from_the_voter_majority_is_corrupt(
    digests: dict[int, bytes], verdict: Verdict | None
) -> None:
    assert judge(digests, THREE) == verdict


def test_two_differing_members_are_disputed_but_not_corrupt() -> None:
    assert judge({1: RIGHT, 2: WRONG}, {1, 2}) == Verdict(disputed=frozenset({1, 2}))


@pytest.mark.parametrize("order", list(permutations([1, 2, 3])))
def test_the_verdict_does_not_depend_on_the_order_of_reports(order: tuple[int, ...]) -> None:
    votes = HashVotes()
    for member in order:
        votes.record(member, summary(WRONG if member == 2 else RIGHT), THREE)
    assert (votes.corrupt, votes.disputed) == ({2}, frozenset())


def test_digests_from_different_checks_are_not_compared() -> None:
    votes = HashVotes()
    votes.record(3, summary(WRONG, 1), THREE)
    for member in (1, 2):
        votes.record(member, summary(RIGHT, 2), THREE)
    assert not votes.corrupt | votes.disputed


def test_a_record_digest_mismatch_persists_when_later_summaries_agree() -> None:
    votes = HashVotes()
    for member in THREE:
        votes.record(member, records(WRONG if member == 1 else RIGHT), THREE)
    for member in THREE:
        votes.record(member, summary(RIGHT, 2), THREE)
    assert votes.corrupt == {1}


def test_a_member_that_reports_itself_corrupt_stays_so_until_it_is_rebuilt() -> None:
    votes = HashVotes()
    for member in THREE:
        votes.record(member, records(WRONG if member == 1 else RIGHT), THREE)
    votes.record(1, records(WRONG)._replace(corrupt=True), THREE)
    assert votes.corrupt == {1}
    votes.record(1, HashReport(), THREE)
    assert not votes.corrupt | votes.disputed


def test_a_dispute_ends_when_later_digests_agree() -> None:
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
def test_equal_digests_never_raise_an_alarm(said: list[tuple[int, int, bool]], voters: int) -> None:
    """This holds even if reports are lost, delayed or repeated."""
    votes = HashVotes()
    for member, number, is_summary in said:
        digest = b"%16d" % number
        votes.record(member, (summary if is_summary else records)(digest, number), set(range(1, voters + 1)))
        assert not votes.corrupt | votes.disputed


def test_a_hash_report_round_trips_and_malformed_reports_are_ignored() -> None:
    report = HashReport(True, HashId(7, 3), RIGHT, HashId(6, 1), WRONG)
    data = report.encode()
    assert decode_report(data) == report
    assert decode_report(b"\x09" + data[1:]) is None
    assert decode_report(data[:-1]) is None
