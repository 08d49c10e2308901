"""Tells a slow peer from a broken network path, so that a timeout does not cause a needless reconnection.

A TLS handshake costs both sides as much as dozens of requests. If clients answered every timeout with a new connection,
their handshakes would keep an overload going. But if the peer's kernel has acknowledged all that was sent, the path
works, and a new connection would only wait for the same process.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from typing import Final

_TCP_INFO: Final = struct.Struct("=5B")  # tcpi_state, _ca_state, _retransmits, _probes and _backoff of Linux
_ESTABLISHED: Final = 1


def is_delivered(connection: socket.socket | None) -> bool:
    """Return whether the peer's kernel acknowledges what is sent, so that nothing awaits a retransmission."""
    with contextlib.suppress(OSError, ValueError, struct.error):
        if connection is not None and hasattr(socket, "TCP_INFO"):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            state, _, *timeouts = _TCP_INFO.unpack(info)
            return state == _ESTABLISHED and not any(timeouts)
    return False


@contextlib.asynccontextmanager
async def timeout_unless_slow(connection: socket.socket, step_s: float, longest_s: float) -> AsyncIterator[None]:
    """Time out after ``step_s``, but add further steps up to ``longest_s`` for as long as `is_delivered` holds."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if is_delivered(connection):
            timer = loop.call_later(step_s, check)
        elif not limit.expired():
            limit.reschedule(loop.time())

    async with asyncio.timeout(max(step_s, longest_s)) as limit:
        timer = loop.call_later(step_s, check)
        try:
            yield
        finally:
            timer.cancel()
