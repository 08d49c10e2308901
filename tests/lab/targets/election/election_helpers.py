"""A scripted HTTP server and an unprivileged command line for the tests of the election suites."""

import asyncio
import os
import subprocess
from collections.abc import Awaitable, Callable

import pytest

from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.postgres.privileges import NAMESPACE
from support.cli import PLASMA
from support.wait import DEADLINE_S

HOST = "127.0.0.1"
Answer = Callable[[str, str], Awaitable[tuple[int, bytes] | None]]


class Stub:
    """An HTTP server that sends what ``answer`` returns, or closes the connection if that is None."""

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self.connections = 0

    async def __aenter__(self) -> "Stub":
        self._server = await asyncio.start_server(self._serve, HOST, 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                lines = head.decode().lower().split("\r\n")
                length = next((int(line.split(":")[1]) for line in lines if line.startswith("content-length")), 0)
                await reader.readexactly(length)
                method, path, _ = head.decode().split(" ", 2)
                answer = await self._answer(method, path)
                if answer is None:
                    return
                status, body = answer
                writer.write(f"HTTP/1.1 {status} x\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        finally:
            writer.close()


async def failed(call: Awaitable[object]) -> AttemptFailed:
    with pytest.raises(AttemptFailed) as caught:
        await call
    return caught.value


def unprivileged_plasma() -> list[str]:
    """Return the `plasma` command, which runs as an ordinary user even if root runs the tests."""
    can_drop_root = os.geteuid() == 0 and subprocess.run([*NAMESPACE, "true"], timeout=DEADLINE_S).returncode == 0
    return [*NAMESPACE, *PLASMA] if can_drop_root else PLASMA
