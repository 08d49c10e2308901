"""Lease queries that are forwarded to the leader are resent until they are answered or time out."""

import pytest

from plasmacloud.chainfire.leases.forwarding import (
    FIRST_WAIT_S,
    BadLeaseFrame,
    LeaseAnswer,
    LeaseQueries,
    LeaseQuery,
    decode_answers,
    decode_queries,
    encode_answers,
    encode_queries,
)


@pytest.fixture
def queries() -> LeaseQueries[str]:
    return LeaseQueries(first_number=40)


def test_pending_queries_are_sent_once_in_one_batch(queries: LeaseQueries[str]) -> None:
    queries.submit(7, "one", 5.0, renew=True)
    queries.submit(8, "other", 5.0, renew=False)
    assert queries.is_due(0.0)
    assert queries.due(0.0) == [LeaseQuery(40, True, 7), LeaseQuery(41, False, 8)]
    assert not queries.is_due(0.0)
    assert queries.due(0.0) == []


def test_an_unanswered_query_is_resent_with_backoff(queries: LeaseQueries[str]) -> None:
    queries.submit(7, "one", 5.0, renew=True)
    first = queries.due(1.0)
    assert queries.due(1.0 + FIRST_WAIT_S) == first
    assert not queries.is_due(1.0 + 2 * FIRST_WAIT_S), "the interval must grow"
    assert queries.answered(40) == "one"
    assert queries.answered(40) is None, "a duplicate answer must be ignored"
    assert queries.due(9.0) == []


def test_pending_queries_are_resent_immediately_to_a_new_leader(queries: LeaseQueries[str]) -> None:
    queries.submit(7, "one", 5.0, renew=True)
    first = queries.due(1.0)
    queries.resend_all()
    assert queries.due(1.0) == first


def test_expired_and_abandoned_queries_are_returned_to_their_callers(queries: LeaseQueries[str]) -> None:
    queries.submit(7, "one", 5.0, renew=True)
    queries.submit(7, "other", 6.0, renew=True)
    assert queries.expire(5.0) == ["one"]
    assert queries.abandon() == ["other"]
    assert len(queries) == 0


def test_lease_frames_have_a_fixed_encoding() -> None:
    question, answer = LeaseQuery(40, True, -1), LeaseAnswer(40, 60, 59_500)
    assert encode_queries([question]) == bytes.fromhex("2800000000000000 01 ffffffffffffffff")
    assert encode_answers([answer]) == bytes.fromhex("2800000000000000 3c00000000000000 6ce8000000000000")
    assert decode_queries(encode_queries([question] * 2)) == [question] * 2
    assert decode_answers(encode_answers([answer] * 2)) == [answer] * 2
    for decode in (decode_queries, decode_answers):
        with pytest.raises(BadLeaseFrame):
            decode(b"x")
