"""Questions about leases, on their way from the member that a client asked to the leader, who alone knows the time.

A question is asked again until it is answered, of every new leader at once: to renew a lease twice harms nobody. The
questions of one turn travel together. Frames (little endian; any number of items each)::

    question  u64 number  u8 renew  i64 lease
    answer    u64 number  i64 granted seconds, 0: there is no such lease  i64 remaining milliseconds

Pure: the time is an argument (seconds, monotonic).
"""

import struct
from collections.abc import Iterable
from typing import Generic, NamedTuple, TypeVar

from plasmacloud.base.errors import PlasmaError

W = TypeVar("W")

FIRST_WAIT_S = 0.15
LONGEST_WAIT_S = 1.0
_QUESTION = struct.Struct("<Q?q")
_ANSWER = struct.Struct("<Qqq")


class BadLeaseFrame(PlasmaError):
    """The bytes are no questions, or no answers, about leases."""


class Question(NamedTuple):
    """``renew``: also give the lease its full time again."""

    number: int
    renew: bool
    lease_id: int


class Answer(NamedTuple):
    """What the leader knows. ``ttl_s`` 0: there is no such lease."""

    number: int
    ttl_s: int
    remaining_ms: int


def encode_questions(questions: Iterable[Question]) -> bytes:
    """For the leader."""
    return b"".join([_QUESTION.pack(*question) for question in questions])


def decode_questions(data: bytes) -> list[Question]:
    """Raises `BadLeaseFrame`."""
    if len(data) % _QUESTION.size:
        raise BadLeaseFrame(f"{len(data)} bytes are no whole questions about leases")
    return [Question(*item) for item in _QUESTION.iter_unpack(data)]


def encode_answers(answers: Iterable[Answer]) -> bytes:
    """For the member that asked."""
    return b"".join([_ANSWER.pack(*answer) for answer in answers])


def decode_answers(data: bytes) -> list[Answer]:
    """Raises `BadLeaseFrame`."""
    if len(data) % _ANSWER.size:
        raise BadLeaseFrame(f"{len(data)} bytes are no whole answers about leases")
    return [Answer(*item) for item in _ANSWER.iter_unpack(data)]


class _Open(Generic[W]):
    __slots__ = ("again_at", "deadline", "question", "wait_s", "waiter")

    def __init__(self, question: Question, waiter: W, deadline: float) -> None:
        self.question = question
        self.waiter = waiter
        self.deadline = deadline
        self.wait_s = FIRST_WAIT_S
        self.again_at = 0.0  # not sent yet


class LeaseQuestions(Generic[W]):
    """The questions of this member's clients that are not answered. ``W`` is whatever the caller wants back.

    ``first_number`` must be larger than any number of the member's earlier lives: their answers may still be under way.
    """

    def __init__(self, *, first_number: int = 1) -> None:
        self._open: dict[int, _Open[W]] = {}
        self._next_number = first_number
        self._next_at = float("inf")  # when the first of them has to be sent

    def __len__(self) -> int:
        return len(self._open)

    def submit(self, lease_id: int, waiter: W, deadline: float, *, renew: bool) -> None:
        """A new question; `due` has it at once."""
        question = Question(self._next_number, renew, lease_id)
        self._next_number += 1
        self._open[question.number] = _Open(question, waiter, deadline)
        self._next_at = 0.0

    def is_due(self, now: float) -> bool:
        """Whether `due` would return something."""
        return self._next_at <= now

    def due(self, now: float) -> list[Question]:
        """What has to be sent to the leader now, for the first time or again."""
        if self._next_at > now:
            return []
        due = [each for each in self._open.values() if each.again_at <= now]
        for each in due:
            if each.again_at:
                each.wait_s = min(2 * each.wait_s, LONGEST_WAIT_S)
            each.again_at = now + each.wait_s
        self._next_at = min((each.again_at for each in self._open.values()), default=float("inf"))
        return [each.question for each in due]

    def ask_anew(self) -> None:
        """There is another leader, or another connection to it."""
        for each in self._open.values():
            each.again_at, each.wait_s = 0.0, FIRST_WAIT_S
        self._next_at = 0.0 if self._open else float("inf")

    def answered(self, number: int) -> W | None:
        """Who asked; None: it was answered before, or nobody waits any more."""
        found = self._open.pop(number, None)
        return None if found is None else found.waiter

    def expire(self, now: float) -> list[W]:
        """Those whose deadline has passed. They are answered by an error, and by nothing else later."""
        late = [number for number, each in self._open.items() if each.deadline <= now]
        return [self._open.pop(number).waiter for number in late]

    def abandon(self) -> list[W]:
        """Nobody will answer: all who wait."""
        waiters = [each.waiter for each in self._open.values()]
        self._open.clear()
        return waiters
