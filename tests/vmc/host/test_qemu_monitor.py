"""The agent's QMP connection."""

import asyncio
import contextlib
import json

from plasmacloud.vmc.host.qemu.monitor import connect
from support.wait import DEADLINE_S

GREETING = {"QMP": {"version": {}, "capabilities": []}}


def test_a_connection_that_ends_with_its_handshake_counts_as_a_failed_attempt(monkeypatch, tmp_path):
    # Unreadable input ends a session as QEMU's exit does, but is certain to arrive together with the reply.
    endings = [b"", b"garbage\n"]

    async def serve(reader, writer):
        with contextlib.closing(writer):
            writer.write(json.dumps(GREETING).encode() + b"\n")
            await reader.read(4096)
            writer.write(b'{"return": {}}\n' + endings.pop())
            await reader.read()

    async def main():
        async with await asyncio.start_unix_server(serve, "qmp"), connect("qmp", within_s=DEADLINE_S):
            assert not endings

    monkeypatch.chdir(tmp_path)
    asyncio.run(main())
