"""What the lab's load and observers need of one node, whatever protocol the target speaks.

Each call goes to that node, once, and ends in exactly one of three outcomes: it returns, or it raises `AttemptFailed`,
which says whether the write is known not to have been executed. `plasmacloud.lab.engine.etcd_connection.NodeApi`
speaks etcd's protocol.
"""

from typing import Protocol

from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.verify.observations import KeyRecord


class Connection(Protocol):
    """One node, as clients see it. Timeouts in seconds."""

    async def put(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key; returns the revision of the acknowledgement."""

    async def put_once(self, key: str, value: str, *, timeout: float) -> int:
        """The same, in a way that is safe to repeat when the outcome of an attempt is unknown."""

    async def read(self, key: str, *, timeout: float) -> tuple[int, str | None]:
        """The revision of the answer, and the value or None."""

    async def status(self, *, timeout: float) -> rpc_pb2.StatusResponse:
        """The node's own view of itself."""

    async def read_prefix(self, prefix: str, revision: int, *, timeout: float) -> list[KeyRecord]:
        """Everything this node itself holds under ``prefix`` at ``revision``."""

    async def close(self) -> None:
        """Close the connection."""
