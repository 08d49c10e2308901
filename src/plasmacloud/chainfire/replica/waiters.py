"""The interfaces for receiving a request's result, and the error messages for requests that fail.

The messages are etcd's where etcd has one, because clients interpret them: `NO_LEADER` and `STOPPING` mean that nothing
was executed, and `TIMED_OUT` that the outcome is unknown.
"""

from typing import Protocol

from plasmacloud.rpc.status import StatusCode


class Waiter(Protocol):
    """The receiver of a request's result. Exactly one of `reply` and `fail` is called, once."""

    @property
    def done(self) -> bool:
        """Whether the result is no longer awaited."""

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
CORRUPT = "chainfire: not executed: the data of this member is corrupt, so it serves no clients until it is rebuilt"
NOT_EXECUTED = frozenset({NO_LEADER, STOPPING, TOO_MANY_REQUESTS, NO_SPACE, LAGS, CORRUPT})
"""The errors which guarantee that a request was not executed and never will be."""
