"""One path of a server: who serves it, and when it is refused because of load."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from plasmacloud.rpc.status import Metadata, RpcError, StatusCode

if TYPE_CHECKING:
    from plasmacloud.rpc.server.service import StreamCall


class Call(Protocol):
    """What a unary handler may use: of a `UnaryCall`, and of a `LocalCall`, which came in another way.

    Handlers must not name either: compiled, they would take no other.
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
    """A call of either kind."""

    @property
    def path(self) -> str: ...

    @property
    def metadata(self) -> list[tuple[str, bytes | str]]: ...

    @property
    def client_name(self) -> str:
        """The common name of the certificate that the client has shown; empty: none."""


CallCheck = Callable[[HasMetadata], RpcError | Awaitable[RpcError | None] | None]
"""Asked before a call is served: why it is not; None: it is. Or something to wait for that says so."""


class CallKind(Enum):
    """How a path is served."""

    UNARY = "unary"
    STREAM = "stream"


class Shedding(msgspec.Struct, frozen=True, eq=False):
    """When to refuse calls because of load: with RESOURCE_EXHAUSTED, before their body is looked at."""

    due: Callable[[], bool]
    """Asked for every call; True refuses it."""
    message: str


class CallCounts:
    """Of one path: how many calls have begun, and how many ended with each status but OK."""

    __slots__ = ("failed", "started", "succeeded")

    def __init__(self) -> None:
        self.started = 0
        self.failed: dict[StatusCode, int] = {}
        self.succeeded = 0  # as it was seen last

    def fail(self, code: StatusCode) -> None:
        """One more has ended so."""
        self.failed[code] = self.failed.get(code, 0) + 1

    def by_status(self, under_way: int) -> dict[StatusCode, int]:
        """How many have ended with each status. Those that went well are what is left: counting them costs nothing."""
        self.succeeded = max(self.succeeded, self.started - under_way - sum(self.failed.values()))
        return {StatusCode.OK: self.succeeded, **self.failed}


class Route(msgspec.Struct, frozen=True, eq=False):
    """One served path."""

    path: str
    kind: CallKind
    unary: UnaryHandler | None = None
    stream: StreamHandler | None = None
    shedding: Shedding | None = None
    """None: never refused because of load."""
    calls: CallCounts = msgspec.field(default_factory=CallCounts)
