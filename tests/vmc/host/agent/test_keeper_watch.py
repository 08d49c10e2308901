"""The agent pauses the guests of a keeper that hangs."""

import asyncio
import contextlib
import json
import tempfile
from types import SimpleNamespace

from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.host.agent.keeper_client import KeeperTimeout
from plasmacloud.vmc.host.agent.keeper_watch import KeeperWatch
from plasmacloud.vmc.host.protocol import GuestState

GREETING = {"QMP": {"version": {}, "capabilities": []}}
EVENT = {"event": "RESUME", "timestamp": {"seconds": 1, "microseconds": 0}}


class HungKeeper:
    def __init__(self):
        self.view = SimpleNamespace(lease_ttl_s=3.0)
        self.guests = {"web": SimpleNamespace(vm="web", uuid="0b4ba9f0", generation=1, state=GuestState.RUNNING)}

    async def request(self, _request, answer_within_s):
        raise KeeperTimeout(f"no answer within {answer_within_s} s")


def test_a_guest_is_paused_although_an_event_spoils_the_first_connection():
    first_messages = [EVENT, GREETING]

    async def scenario(path):
        paused = asyncio.Event()

        async def qemu(reader, writer):
            commands = []
            with contextlib.closing(writer):
                writer.write(json.dumps(first_messages.pop(0)).encode() + b"\n")
                while data := await reader.read(4096):
                    request = json.loads(data)
                    commands.append(request["execute"])
                    writer.write(json.dumps({"return": {}, "id": request.get("id")}).encode() + b"\n")
            if "stop" in commands:
                paused.set()

        async with await asyncio.start_unix_server(qemu, path):
            watch = asyncio.create_task(KeeperWatch(HungKeeper(), SimpleNamespace(socket_path=lambda _: path), 3).run())
            try:
                await asyncio.wait_for(paused.wait(), 30)
            finally:
                await cancel_all(watch)

    with tempfile.TemporaryDirectory() as directory:  # The path of a socket must be short.
        asyncio.run(scenario(f"{directory}/qmp"))
    assert not first_messages
