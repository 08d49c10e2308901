"""The agent's connection to the keeper survives cancelled requests."""

import asyncio
from pathlib import Path

import pytest

from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from support.wait import wait_until_async


def test_a_response_to_a_cancelled_request_is_ignored(tmp_path: Path) -> None:
    async def main() -> None:
        asked = asyncio.Event()
        to_agent: list[asyncio.StreamWriter] = []

        async def keeper(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            to_agent.append(writer)
            writer.write(protocol.encode(protocol.View(incarnation="life", epoch=1, may_run=True)))
            while await reader.readline():
                asked.set()

        path = tmp_path / "keeper.sock"
        async with await asyncio.start_unix_server(keeper, path), KeeperClient(str(path), asyncio.Event()) as client:
            order = asyncio.create_task(client.request(protocol.GetView))
            await asked.wait()
            client._reader.feed_data(protocol.encode(protocol.Answer(id=1)))  # the answer is there, not yet read
            order.cancel()
            with pytest.raises(asyncio.CancelledError):
                await order
            to_agent[0].write(protocol.encode(protocol.View(incarnation="life", epoch=2, may_run=True)))
            await wait_until_async(lambda: client.view.epoch != 1 or client.gone.is_set())
            assert client.view.epoch == 2
            to_agent[0].close()
            await to_agent[0].wait_closed()

    asyncio.run(main())
