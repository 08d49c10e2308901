"""The gRPC server, which also answers plain HTTP on the same port.

ChainFire supports all four call types, trailers-only responses, deadlines, cancellation, text and binary metadata,
keepalive, the health service and reflection (v1 and v1alpha), but not gRPC-Web. Interoperability is
tested with grpcio and Node.js.

Requests may be compressed with gzip or deflate; other encodings get `UNIMPLEMENTED` with `grpc-accept-encoding`. A
response uses the request's encoding if the client accepts it. PlasmaCloud's own client decompresses responses, but does
not compress requests.

Keepalive enforcement (`too_many_pings`) uses a budget instead of gRPC's two strikes: `ping_burst` pings, plus
`ping_per_s`, plus what responses earn. ChainFire tolerates one ping per second indefinitely, whereas etcd closes the
connection.

`rpc/limits.py` defines the limits named here. They apply per connection, except for `max_connections` and
`max_held_bytes`.

- rapid reset; floods of control, empty or unknown frames: GOAWAY `ENHANCE_YOUR_CALM`, after a budget that useful
  traffic refills.
- too many streams: `REFUSED_STREAM`, then GOAWAY if the client persists.
- oversized headers; HPACK bombs: `RESOURCE_EXHAUSTED` for the call; `ENHANCE_YOUR_CALM` above four times the limit.
- constantly changing headers: Header caches are limited to 128 KiB.
- oversized messages; compression bombs: `RESOURCE_EXHAUSTED`, before buffering or inflating beyond the limit.
- unread responses: Above `max_queued_bytes`, excluding the largest response, new calls are refused. At twice that, or
  after `stall_timeout_s`, the connection is closed.
- partial messages and unread responses above `max_held_bytes` (2 GiB) in total: The connections that hold the most are
  closed. The check runs every second, and ten times as often above half the limit.
- incomplete frame, header block or HTTP/1.1 request: The connection is closed after `frame_timeout_s`.
- silent or half-open connection: It is closed after `handshake_timeout_s`, or `keepalive_timeout_s` after a PING, which
  is sent after `keepalive_interval_s`.
- too many connections: Connections beyond `max_connections`, or beyond what the open-file limit allows, are closed
  immediately.

Clients can cause at most twenty log lines in ten seconds; the next line says how many were suppressed.

Three gaps are accepted. One-byte DATA frames do not count as a flood, because legitimate streams send them; each costs
its sender ten bytes. A client that opens its window byte by byte receives one-byte frames. There are no per-address
limits, so a client with more connections gets a larger share.
"""
