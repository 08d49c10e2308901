"""The limits and timers that a member applies to its clients, as set by the flags that it shares with etcd."""

import math

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_size
from plasmacloud.rpc.limits import KIB, MIB, Limits

MAX_TXN_OPS = 128
MAX_REQUEST_BYTES = 1536 * KIB
MESSAGE_SLACK_BYTES = 512 * KIB
"""The gRPC layer receives messages this much larger than the request limit, which then get etcd's own error."""
_REQUEST_BYTES = (64 * KIB, 32 * MIB)  # the least leaves room for every request that takes a fast path
_WAITING_STREAMS = 64 * 1024


class ClientLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits for requests and connections. A keepalive interval or timeout of 0 turns the server's pings off."""

    max_txn_ops: int = MAX_TXN_OPS
    max_request_bytes: int = MAX_REQUEST_BYTES
    max_streams: int = Limits().max_concurrent_streams + _WAITING_STREAMS
    """Per connection, including calls that wait."""
    progress_interval_s: float = 600.0
    keepalive_interval_s: float = Limits().keepalive_interval_s
    keepalive_timeout_s: float = Limits().keepalive_timeout_s
    keepalive_min_time_s: float = 1.0

    def check(self) -> None:
        """Raise `ConfigError` for a value out of range."""
        least, most = _REQUEST_BYTES
        if not least <= self.max_request_bytes <= most:
            raise ConfigError(
                f"--max-request-bytes {self.max_request_bytes} is out of range",
                hint=f"use {format_size(least)} to {format_size(most)}",
            )

    def for_server(self, max_connections: int) -> Limits:
        """Return the limits of the RPC server."""
        usual = Limits()
        streams = min(self.max_streams, usual.max_concurrent_streams)
        pings = self.keepalive_interval_s and self.keepalive_timeout_s
        return Limits(
            max_recv_bytes=self.max_request_bytes + MESSAGE_SLACK_BYTES,
            max_buffered_bytes=max(usual.max_buffered_bytes, 8 * self.max_request_bytes),
            max_connections=max_connections,
            max_concurrent_streams=streams,
            max_waiting_streams=min(self.max_streams - streams, _WAITING_STREAMS),
            keepalive_interval_s=self.keepalive_interval_s if pings else math.inf,
            keepalive_timeout_s=self.keepalive_timeout_s,
            ping_per_s=max(usual.ping_per_s, 1 / (self.keepalive_min_time_s or 0.001)),
        )
