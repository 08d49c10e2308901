"""The interface between a replica and its peer transport. `transport.PeerTransport` implements it over TCP."""

from collections.abc import Callable
from typing import Protocol

from plasmacloud.rpc.peer.admission import PeerValidator
from plasmacloud.rpc.peer.options import PeerState
from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.peer.wire import PeerRefusal


class Transport(Protocol):
    """Sends and receives frames between members. `transport.PeerTransport` documents the callbacks."""

    on_round_trip: Callable[[int, float, float], None] | None

    @property
    def keepalive_s(self) -> float:
        """The interval between keepalive pings to each member, in seconds."""

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and dial the known peers. Return the bound address. Raises `ConfigError`."""

    async def close(self) -> None:
        """Stop and close all connections, without invoking callbacks."""

    def set_peer(self, member_id: int, host: str, port: int) -> None:
        """Add a peer, or change its address."""

    def remove_peer(self, member_id: int) -> None:
        """Close a member's connections without calling ``on_lost``, and refuse it until `set_peer` adds it again."""

    def require_version(self, version_min: int) -> None:
        """Raise the minimum protocol version. Connections with an older one are closed and reported as lost."""

    def peers(self) -> list[PeerState]:
        """Return the state of each configured peer, sorted by member ID."""

    def is_connected(self, member_id: int) -> bool:
        """Return whether the outgoing connection to the member is open, so that `send` works."""

    def send(self, member_id: int, frame: bytes) -> bool:
        """Queue a frame. Drop it and return False if there is no connection or its buffer is full."""

    def flush(self) -> None:
        """Write the queued frames now."""


class TransportFactory(Protocol):
    """Creates the transport for one incarnation of a member, on the running event loop."""

    def __call__(
        self,
        *,
        version: int,
        version_min: int,
        cluster_id: int,
        member_id: int,
        name: str,
        store_id: int,
        incarnation: int,
        earlier: tuple[int, ...],
        address: str,
        release: Release | None,
        judge: PeerValidator,
        on_refused: Callable[[int, PeerRefusal], None],
        on_stranger: Callable[[int, str], None],
        on_frame: Callable[[int, bytes], None],
        on_batch_end: Callable[[], None],
        on_lost: Callable[[int], None],
        on_connected: Callable[[int], None],
    ) -> Transport: ...
