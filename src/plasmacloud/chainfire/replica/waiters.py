"""Who waits for the outcome of a request, and what those are told who wait in vain.

The texts are etcd's where etcd has one, because clients draw conclusions from them: `NO_LEADER` and `STOPPING` mean
that nothing was executed, `TIMED_OUT` that nobody knows.
"""

from typing import Protocol

from plasmacloud.rpc.status import StatusCode


class Waiter(Protocol):
    """Where the answer to a request goes. Exactly one of `reply` and `fail` is called, once."""

    @property
    def done(self) -> bool:
        """Whether nobody waits any more."""

    def reply(self, body: bytes) -> None: ...

    def fail(self, code: StatusCode, message: str) -> None: ...


class ReadWaiter(Protocol):
    """A linearizable read: ``run`` is called when the local state is new enough."""

    def run(self) -> None: ...

    def fail(self, code: StatusCode, message: str) -> None: ...


NO_LEADER = "etcdserver: no leader"
TIMED_OUT = "etcdserver: request timed out"
TOO_MANY_REQUESTS = "etcdserver: too many requests"
STOPPING = "chainfire: not executed: the member is shutting down"
NO_SPACE = "etcdserver: mvcc: database space exceeded"
LAGS = "chainfire: not executed: the disk of this member is full, and it lacks the newest writes"
CORRUPT = "chainfire: not executed: the data of this member is corrupt, and it serves nobody until it is rebuilt"
NOT_EXECUTED = frozenset({NO_LEADER, STOPPING, TOO_MANY_REQUESTS, NO_SPACE, LAGS, CORRUPT})
"""Whoever is told one of these knows that nothing was executed, and that nothing will be."""
