"""The switch's traffic counters, which it writes as JSON to every connection on a socket of their own.

The control socket cannot carry the request: the switch outlives upgrades of the agent, and an older switch would take
any unknown message for an empty configuration.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

SOCKET: Final = "traffic.sock"

Traffic = Mapping[str, tuple[int, int]]
"""The bytes that each guest has received and sent, by the path of its link."""


async def serve_traffic(counters: Callable[[], Traffic]) -> asyncio.Server:
    """Serve the counters in the current directory."""

    def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(msgspec.json.encode(counters()))
        writer.close()

    return await asyncio.start_unix_server(answer, SOCKET)


async def read_traffic(path: str, timeout_s: float) -> Traffic:
    """Return the counters, or none if no switch answers."""
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_unix_connection(path)
            with contextlib.closing(writer):
                return msgspec.json.decode(await reader.read(), type=dict[str, tuple[int, int]])
    except (OSError, msgspec.DecodeError):  # TimeoutError is an OSError
        return {}
