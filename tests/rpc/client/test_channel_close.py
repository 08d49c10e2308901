"""A channel that is closed while it connects leaks no socket and logs no error."""

import asyncio
import gc
import select
import socket

import pytest

from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.status import Execution, RpcError
from support.wait import DEADLINE_S, wait_until_async


def test_closing_during_the_handshake_closes_the_socket() -> None:
    async def main(port: int) -> Execution:
        channel = Channel("127.0.0.1", port)
        with pytest.raises(RpcError) as failed:
            await channel.connect(0.05)
        await wait_until_async(lambda: select.select([silent], [], [], 0)[0], "the TCP connection is established")
        await channel.close()
        return failed.value.executed

    with socket.create_server(("127.0.0.1", 0)) as silent:
        executed = asyncio.run(main(silent.getsockname()[1]))
        connection, _ = silent.accept()
        with connection:
            connection.settimeout(DEADLINE_S)
            while connection.recv(65536):
                pass  # Read until EOF. A leaked socket would keep the connection open.
    gc.collect()
    assert executed is Execution.NOT_EXECUTED


def test_a_cancelled_connection_attempt_reports_no_unhandled_error() -> None:
    complaints: list[str] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(str(context)))
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            port = closed.getsockname()[1]
        channel = Channel("127.0.0.1", port)
        call = asyncio.ensure_future(channel.unary("/x/Y", b"", timeout=DEADLINE_S))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
        await channel.close()

    asyncio.run(main())
    gc.collect()
    assert complaints == []
