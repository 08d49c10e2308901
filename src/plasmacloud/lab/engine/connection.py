"""The protocol-independent interface through which the workload and the observers reach one node.

Each call is sent once, to that node only, and has one of three outcomes: it returns, or it raises `AttemptFailed`,
which says whether the write was not executed or its outcome is unknown.
`plasmacloud.lab.engine.etcd_connection.NodeApi` implements the interface for the etcd protocol.
"""

from typing import Protocol

from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.verify.observations import KeyRecord


class Connection(Protocol):
    """A client connection to one node. Timeouts are in seconds."""

    async def put(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key; returns the revision of the acknowledgement."""

    async def put_once(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key idempotently, so that the call can be retried after an unknown outcome."""

    async def read(self, key: str, *, timeout: float) -> tuple[int, str | None]:
        """Read a key, and return the revision of the response and the value, or None if the key is absent."""

    async def status(self, *, timeout: float) -> rpc_pb2.StatusResponse:
        """Return the status that the node reports for itself."""

    async def read_prefix(self, prefix: str, revision: int, *, timeout: float) -> list[KeyRecord]:
        """Return all records that this node holds locally under ``prefix`` at ``revision``."""

    async def close(self) -> None:
        """Close the connection."""
