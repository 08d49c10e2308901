"""The reference VM's client: ``python client_program.py PORT FILE INTERVAL_S``, with only the standard library.

It sends a request to a loopback port in each interval, and appends each `Reply` to the file. A connection to
a machine without power fails silently, so the client opens further connections for as long as it gets no answer, and
keeps the first one that works.
"""

import asyncio
import contextlib
import json
import re
import sys
import time
from typing import Final, TextIO

_INTERVALS_UNTIL_RECONNECT: Final = 5
_TIMEOUT_S: Final = 15.0
_REPLY: Final = re.compile(rb"COMMIT \d+ in boot (\d+)\.\n")


class Client:
    """Writes the replies from ``port`` to ``output``."""

    def __init__(self, port: int, output: TextIO, interval_s: float) -> None:
        self._port = port
        self._output = output
        self._interval_s = interval_s
        self._reconnect_s = _INTERVALS_UNTIL_RECONNECT * interval_s
        self._connections: set[asyncio.Task[None]] = set()
        self._reconnect_at_s = 0.0

    async def run(self) -> None:
        """Send requests until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                if time.monotonic() >= self._reconnect_at_s:
                    self._reconnect_at_s = time.monotonic() + self._reconnect_s
                    connection = tasks.create_task(self._send_requests())
                    connection.add_done_callback(self._connections.discard)
                    self._connections.add(connection)
                await asyncio.sleep(self._reconnect_at_s - time.monotonic())

    async def _send_requests(self) -> None:
        with contextlib.suppress(ConnectionError, TimeoutError):
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            with contextlib.closing(writer):
                while True:
                    writer.write(b"\n")
                    async with asyncio.timeout(_TIMEOUT_S):
                        reply = _REPLY.fullmatch(await reader.readline())
                    if reply is None:
                        return
                    self._output.write(json.dumps({"at_ns": time.monotonic_ns(), "boot": int(reply[1])}) + "\n")
                    self._reconnect_at_s = time.monotonic() + self._reconnect_s
                    for other in self._connections:
                        if other is not asyncio.current_task():
                            other.cancel()
                    await asyncio.sleep(self._interval_s)


if __name__ == "__main__":
    with open(sys.argv[2], "a", buffering=1) as file:
        asyncio.run(Client(int(sys.argv[1]), file, float(sys.argv[3])).run())
