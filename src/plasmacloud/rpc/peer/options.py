"""Options and observable state of the peer transport."""

import msgspec

from plasmacloud.rpc.peer.release import Release
from plasmacloud.rpc.peer.wire import MAX_DATA_BYTES


class PeerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Peer transport settings. Times are in seconds and sizes in bytes; the defaults suit a single site."""

    keepalive_s: float = 0.25
    dead_after_s: float = 2.0
    connect_timeout_s: float = 0.5
    handshake_timeout_s: float = 2.0
    retry_min_s: float = 0.01
    retry_max_s: float = 0.25
    refused_retry_min_s: float = 1.0
    refused_retry_max_s: float = 5.0
    send_buffer_bytes: int = 32 * 1024 * 1024
    max_frame_bytes: int = MAX_DATA_BYTES
    settle_s: float = 0.5  # at startup, wait up to this long for all peers' verdicts before sending frames
    max_unauthenticated: int = 64  # connections still in the handshake; the oldest is dropped first


class PeerState(msgspec.Struct, frozen=True, kw_only=True):
    """One peer as the transport sees it."""

    member_id: int
    address: str
    connected: bool  # our connection to the peer is open, so `send` works
    incoming: bool  # the peer's connection to us is open
    version: int | None = None
    release: Release | None = None  # the peer's software release, if connected and reported
    last_error: str | None = None
    rtt_s: float | None = None
    buffered_bytes: int = 0
    frames_sent: int = 0  # on the current connection
    writes: int = 0  # on the current connection
