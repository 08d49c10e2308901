"""Control connections use no jumbo frames."""

import asyncio
import socket

from plasmacloud.rpc import segment_size
from plasmacloud.rpc.tls_listener import bind


def test_both_ends_of_a_connection_send_standard_segments(monkeypatch):
    monkeypatch.setattr(segment_size, "is_loopback", lambda _: False)  # Loopback has an MTU of 64 KiB.
    (listener,) = asyncio.run(bind("127.0.0.1", 0, backlog=1))
    listener.settimeout(60)
    with listener, socket.create_connection(listener.getsockname(), 60) as client, listener.accept()[0] as server:
        for end in (client, server):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= segment_size.MAX_SEGMENT_BYTES
