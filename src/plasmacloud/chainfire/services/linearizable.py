"""The waiter for a linearizable read, which answers a call once the local state is new enough."""

from collections.abc import Callable

from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.status import StatusCode


class LinearizableRead:
    """A read that waits for its read index; ``serve`` then answers the call from the local state."""

    __slots__ = ("_call", "_serve")

    def __init__(self, call: Call, serve: Callable[[], None]) -> None:
        self._call = call
        self._serve = serve

    def run(self) -> None:
        """Answer the call from the local state."""
        if self._call.done:
            return
        try:
            self._serve()
        except RpcRefusal as refusal:
            self._call.fail(refusal.code, refusal.message)
        except Exception as error:  # noqa: BLE001 - fail only this call, not the replica
            self._call.fail_with(error)

    def fail(self, code: StatusCode, message: str) -> None:
        """Fail the call, for example because no quorum confirmed the read in time."""
        self._call.fail(code, message)
