"""A client for the echo servers that the tests run inside sandboxes."""

import asyncio
import contextlib

from support.wait import DEADLINE_S, wait_until_async


async def wait_for_echo(port: int) -> None:
    """Wait until the server answers on its forwarded loopback port."""

    async def echoes() -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(b"y")
            return await asyncio.wait_for(reader.read(1), DEADLINE_S) == b"y"
        finally:
            writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    await wait_until_async(echoes, f"port {port} echoes", tolerate=OSError)
