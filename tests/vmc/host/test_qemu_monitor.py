"""The agent's QMP connection."""

import asyncio
import contextlib
import gc
import json

from plasmacloud.vmc.host.qemu.monitor import MonitorError, connect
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


def test_a_cancellation_while_disconnecting_leaves_no_unhandled_error(monkeypatch, tmp_path):
    errors, has_exited = [], asyncio.Event()

    async def serve(reader, writer):
        with contextlib.closing(writer):
            writer.write(json.dumps(GREETING).encode() + b"\n")
            await reader.read(4096)
            writer.write(b'{"return": {}}\n')
            await reader.read(4096)

    async def watch():
        async with connect("qmp", within_s=DEADLINE_S) as monitor:
            with contextlib.suppress(MonitorError):
                await monitor.execute("quit")
            has_exited.set()
            asyncio.current_task().cancel()

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
        async with await asyncio.start_unix_server(serve, "qmp"):
            await asyncio.wait([asyncio.create_task(watch())], timeout=DEADLINE_S)
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            assert (await asyncio.wait(others, timeout=DEADLINE_S))[0]

    monkeypatch.chdir(tmp_path)
    asyncio.run(main())
    gc.collect()
    assert has_exited.is_set()
    assert errors == []
