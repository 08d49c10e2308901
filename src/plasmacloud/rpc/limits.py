"""Resource limits and timeouts of connections. Sizes are in bytes and times in seconds."""

import msgspec

KIB = 1024
MIB = 1024 * KIB


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a client or server, per HTTP/2 connection unless stated otherwise."""

    max_recv_bytes: int = 2 * MIB
    """Largest message accepted, after decompression: etcd's request limit (1.5 MiB) plus its slack."""
    max_header_list_bytes: int = 16 * KIB
    """Largest decoded header list, counted as RFC 7541 section 4.1 does; larger ones are refused."""
    max_concurrent_streams: int = 1024
    max_waiting_streams: int = 0
    """Additional streams for calls that may wait indefinitely, such as watches and locks.

    A server grants them as they are needed, so that waiting calls never block the call that would end their wait.
    """
    stream_window_bytes: int = 1 * MIB
    connection_window_bytes: int = 16 * MIB
    max_buffered_bytes: int = 64 * MIB
    """Total size of a connection's partly received and unread messages. The call that exceeds it is refused."""
    max_queued_bytes: int = 32 * MIB
    """Total size of the responses waiting for the client's windows, excluding the largest, which may be any size.

    Above it, new calls are refused; above twice that, the connection is closed. Both happen only if the client requests
    more than it reads.
    """
    max_held_bytes: int = 2048 * MIB
    """Total size of incomplete messages and unread responses on *all* connections of a server.

    Above it, the connections that hold the most are closed. It is checked every second, and more often above half.
    """
    send_buffer_bytes: int = 64 * KIB
    """A streaming ``send`` waits while more than this is queued on its stream."""
    write_buffer_bytes: int = 1 * MIB
    """Unsent bytes in the transport above which the server stops reading that connection."""
    control_burst: int = 2000
    control_per_s: float = 500.0
    """SETTINGS, empty and ignored frames tolerated beyond those that useful traffic justifies."""
    ping_burst: int = 100
    ping_per_s: float = 1.0
    """The same for PING. A client that exceeds it gets ``too_many_pings``, which makes gRPC clients ping less."""
    reset_burst: int = 2000
    reset_per_s: float = 200.0
    """Streams that the peer may open and reset again (CVE-2023-44487)."""
    handshake_timeout_s: float = 10.0
    settings_timeout_s: float = 30.0
    """How long the peer may take to acknowledge our SETTINGS."""
    frame_timeout_s: float = 30.0
    """How long one frame, one header block or one HTTP/1.1 request may take to arrive."""
    stall_timeout_s: float = 60.0
    """How long the peer may go without reading any of its pending data."""
    keepalive_interval_s: float = 60.0
    """Idle time after which a server pings the client."""
    keepalive_timeout_s: float = 20.0
    """How long the client may take to answer a keepalive ping."""
    idle_timeout_s: float = 3600.0
    """Time without a call after which a connection gets GOAWAY. gRPC clients reconnect on demand."""
    http1_idle_timeout_s: float = 75.0
    """Idle time between two HTTP/1.1 requests after which the connection is closed."""
    max_connections: int = 4096
    max_line_s: float = 0.1
    """Under load, connections queue to be read. Requests that waited longer than this may be shed (`Shedding`)."""
    max_line_turns: int = 4
    """Event loop iterations that must also pass before shedding, so that a paused process does not look overloaded."""


class ChannelOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Connection, backoff and keepalive settings of a client channel."""

    keepalive_interval_s: float | None = 2.0
    """Idle time after which a PING is sent while unary calls are waiting. None disables it."""
    stream_keepalive_interval_s: float | None = 10.0
    """The same while only streaming calls are open. etcd penalises pings that are less than 5 s apart."""
    keepalive_timeout_s: float = 2.0
    """Time without a response to a PING after which the connection is closed."""
    keepalive_gap_s: float = 5.5
    """Minimum time between PINGs while no call is answered. etcd disconnects clients that ping more often than 5 s."""
    connect_timeout_s: float = 3.0
    tls_handshake_timeout_s: float | None = None
    """If set, this replaces the connect timeout once the server's kernel has accepted a TLS connection.

    A busy server also pays for each handshake that its client abandons, so impatient clients can keep it busy forever.
    """
    backoff_initial_s: float = 0.02
    backoff_max_s: float = 0.5
    backoff_factor: float = 2.0


CLIENT_LIMITS = Limits(max_recv_bytes=2048 * MIB - 1, max_buffered_bytes=4096 * MIB, control_burst=200_000)
"""Client limits. A range over a whole store is one message, so clients accept the largest that a server sends.

They also tolerate the frames of thousands of responses that arrive after their deadlines.
"""
