"""Routes of a gRPC server: handlers, load shedding and call counters for each path."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from plasmacloud.rpc.status import Metadata, RpcError, StatusCode

if TYPE_CHECKING:
    from plasmacloud.rpc.server.service import StreamCall


class Call(Protocol):
    """The interface that unary handlers use, implemented by `UnaryCall` and `LocalCall`.

    Handlers must be annotated with this protocol: compiled with a concrete class, they would reject the other one.
    """

    on_cancel: Callable[[], None] | None

    @property
    def path(self) -> str: ...

    @property
    def done(self) -> bool: ...

    @property
    def congested(self) -> bool: ...

    @property
    def occupied(self) -> bool: ...

    @property
    def metadata(self) -> list[tuple[str, bytes | str]]: ...

    @property
    def peer(self) -> str: ...

    @property
    def client_name(self) -> str: ...

    def run(self, work: Coroutine[Any, Any, None]) -> None: ...

    def reply(self, body: bytes, trailers: Metadata = ()) -> None: ...

    def reply_in_pieces(self, pieces: list[bytes]) -> None: ...

    def fail(self, code: StatusCode, message: str, metadata: Metadata = ()) -> None: ...

    def fail_with(self, error: Exception) -> None: ...


UnaryHandler = Callable[[Call, bytes], None]
UnaryAsyncHandler = Callable[[Call, bytes], Awaitable[bytes]]
StreamHandler = Callable[["StreamCall"], Awaitable[None]]


class HasMetadata(Protocol):
    """A unary or streaming call, as seen by a `CallCheck`."""

    @property
    def path(self) -> str: ...

    @property
    def metadata(self) -> list[tuple[str, bytes | str]]: ...

    @property
    def client_name(self) -> str:
        """The common name of the client certificate, or an empty string."""


CallCheck = Callable[[HasMetadata], RpcError | Awaitable[RpcError | None] | None]
"""A check that runs before a call.

It returns an error to refuse the call, None to allow it, or an awaitable of either.
"""


class CallKind(Enum):
    """Whether a route is unary or streaming."""

    UNARY = "unary"
    STREAM = "stream"


class Shedding(msgspec.Struct, frozen=True, eq=False):
    """A load shedding policy. Shed calls get RESOURCE_EXHAUSTED before their body is read."""

    due: Callable[[], bool]
    """Called for every call; returning True sheds it."""
    message: str


class CallCounts:
    """Counters of one route: calls started, and calls failed by status."""

    __slots__ = ("failed", "started", "succeeded")

    def __init__(self) -> None:
        self.started = 0
        self.failed: dict[StatusCode, int] = {}
        self.succeeded = 0  # as of the last `by_status`

    def fail(self, code: StatusCode) -> None:
        self.failed[code] = self.failed.get(code, 0) + 1

    def by_status(self, under_way: int) -> dict[StatusCode, int]:
        """Return the number of finished calls by status. Successes are derived, so the hot path need not count them."""
        self.succeeded = max(self.succeeded, self.started - under_way - sum(self.failed.values()))
        return {StatusCode.OK: self.succeeded, **self.failed}


class Route(msgspec.Struct, frozen=True, eq=False):
    """One served path."""

    path: str
    kind: CallKind
    unary: UnaryHandler | None = None
    stream: StreamHandler | None = None
    shedding: Shedding | None = None
    """The load shedding policy, or None if calls are never shed."""
    calls: CallCounts = msgspec.field(default_factory=CallCounts)
