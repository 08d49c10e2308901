"""Forwarding of lease queries and renewals to the leader, the only member that tracks lease deadlines.

A query is resent until it is answered, and immediately after a leader change; renewing a lease twice is harmless. The
queries of one event loop iteration share a frame. Frames are little endian and hold any number of items::

    query   u64 number  u8 renew  i64 lease
    answer  u64 number  i64 granted seconds (0: no such lease)  i64 remaining milliseconds

This module is pure: time is an argument, in monotonic seconds.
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
    """A frame of lease queries or answers is malformed."""


class LeaseQuery(NamedTuple):
    """A query for a lease's remaining time. With ``renew``, the lease also gets its full TTL again."""

    number: int
    renew: bool
    lease_id: int


class LeaseAnswer(NamedTuple):
    """The leader's answer to a lease query. ``ttl_s`` is 0 if the lease does not exist."""

    number: int
    ttl_s: int
    remaining_ms: int


def encode_queries(questions: Iterable[LeaseQuery]) -> bytes:
    return b"".join([_QUESTION.pack(*question) for question in questions])


def decode_queries(data: bytes) -> list[LeaseQuery]:
    """Decode lease queries. Raises `BadLeaseFrame` for a malformed frame."""
    if len(data) % _QUESTION.size:
        raise BadLeaseFrame(f"lease query frame has an invalid length of {len(data)} bytes")
    return [LeaseQuery(*item) for item in _QUESTION.iter_unpack(data)]


def encode_answers(answers: Iterable[LeaseAnswer]) -> bytes:
    return b"".join([_ANSWER.pack(*answer) for answer in answers])


def decode_answers(data: bytes) -> list[LeaseAnswer]:
    """Decode lease answers. Raises `BadLeaseFrame` for a malformed frame."""
    if len(data) % _ANSWER.size:
        raise BadLeaseFrame(f"lease answer frame has an invalid length of {len(data)} bytes")
    return [LeaseAnswer(*item) for item in _ANSWER.iter_unpack(data)]


class _Open(Generic[W]):
    __slots__ = ("again_at", "deadline", "question", "wait_s", "waiter")

    def __init__(self, question: LeaseQuery, waiter: W, deadline: float) -> None:
        self.question = question
        self.waiter = waiter
        self.deadline = deadline
        self.wait_s = FIRST_WAIT_S
        self.again_at = 0.0  # not sent yet


class LeaseQueries(Generic[W]):
    """The pending lease queries of this member's clients. ``W`` is the caller's waiter type.

    ``first_number`` must exceed every number used by earlier incarnations, whose answers may still be in flight.
    """

    def __init__(self, *, first_number: int = 1) -> None:
        self._open: dict[int, _Open[W]] = {}
        self._next_number = first_number
        self._next_at = float("inf")  # when the first of them has to be sent

    def __len__(self) -> int:
        return len(self._open)

    def submit(self, lease_id: int, waiter: W, deadline: float, *, renew: bool) -> None:
        """Add a query. The next call of `due` returns it."""
        question = LeaseQuery(self._next_number, renew, lease_id)
        self._next_number += 1
        self._open[question.number] = _Open(question, waiter, deadline)
        self._next_at = 0.0

    def is_due(self, now: float) -> bool:
        """Return whether any query has to be sent."""
        return self._next_at <= now

    def due(self, now: float) -> list[LeaseQuery]:
        """Return the queries to send or resend to the leader now."""
        if self._next_at > now:
            return []
        due = [each for each in self._open.values() if each.again_at <= now]
        for each in due:
            if each.again_at:
                each.wait_s = min(2 * each.wait_s, LONGEST_WAIT_S)
            each.again_at = now + each.wait_s
        self._next_at = min((each.again_at for each in self._open.values()), default=float("inf"))
        return [each.question for each in due]

    def resend_all(self) -> None:
        """Make all queries due again, after a leader change or a reconnect."""
        for each in self._open.values():
            each.again_at, each.wait_s = 0.0, FIRST_WAIT_S
        self._next_at = 0.0 if self._open else float("inf")

    def answered(self, number: int) -> W | None:
        """Remove a query and return its waiter, or None if it is no longer pending."""
        found = self._open.pop(number, None)
        return None if found is None else found.waiter

    def expire(self, now: float) -> list[W]:
        """Remove the queries whose deadline has passed and return their waiters, which the caller must fail."""
        late = [number for number, each in self._open.items() if each.deadline <= now]
        return [self._open.pop(number).waiter for number in late]

    def abandon(self) -> list[W]:
        """Remove all queries and return their waiters."""
        waiters = [each.waiter for each in self._open.values()]
        self._open.clear()
        return waiters
