"""Questions about leases on their way to the leader: asked until they are answered, or given up."""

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
def questions() -> LeaseQueries[str]:
    return LeaseQueries(first_number=40)


def test_what_is_asked_in_one_turn_is_sent_together_and_once(questions: LeaseQueries[str]) -> None:
    questions.submit(7, "one", 5.0, renew=True)
    questions.submit(8, "other", 5.0, renew=False)
    assert questions.is_due(0.0)
    assert questions.due(0.0) == [LeaseQuery(40, True, 7), LeaseQuery(41, False, 8)]
    assert not questions.is_due(0.0)
    assert questions.due(0.0) == []


def test_an_answer_may_be_lost_so_the_question_is_repeated(questions: LeaseQueries[str]) -> None:
    questions.submit(7, "one", 5.0, renew=True)
    first = questions.due(1.0)
    assert questions.due(1.0 + FIRST_WAIT_S) == first
    assert not questions.is_due(1.0 + 2 * FIRST_WAIT_S), "and after that less often"
    assert questions.answered(40) == "one"
    assert questions.answered(40) is None, "the second answer is for nobody"
    assert questions.due(9.0) == []


def test_a_new_leader_is_asked_at_once(questions: LeaseQueries[str]) -> None:
    questions.submit(7, "one", 5.0, renew=True)
    first = questions.due(1.0)
    questions.resend_all()
    assert questions.due(1.0) == first


def test_nobody_waits_for_ever(questions: LeaseQueries[str]) -> None:
    questions.submit(7, "one", 5.0, renew=True)
    questions.submit(7, "other", 6.0, renew=True)
    assert questions.expire(5.0) == ["one"]
    assert questions.abandon() == ["other"]
    assert len(questions) == 0


def test_the_frames_are_these_bytes() -> None:
    question, answer = LeaseQuery(40, True, -1), LeaseAnswer(40, 60, 59_500)
    assert encode_queries([question]) == bytes.fromhex("2800000000000000 01 ffffffffffffffff")
    assert encode_answers([answer]) == bytes.fromhex("2800000000000000 3c00000000000000 6ce8000000000000")
    assert decode_queries(encode_queries([question] * 2)) == [question] * 2
    assert decode_answers(encode_answers([answer] * 2)) == [answer] * 2
    for decode in (decode_queries, decode_answers):
        with pytest.raises(BadLeaseFrame):
            decode(b"x")
