"""The agent's own monitor of a guest: for what takes several steps, such as moving it while it runs.

Pausing, letting run and ending a guest is the keeper's business, on a monitor of its own.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from qemu.qmp import ExecuteError, QMPClient, QMPError

from plasmacloud.base.errors import PlasmaError

ANSWER_S: Final = 10.0
_CONNECT_S: Final = 3.0
_AGAIN_S: Final = 0.02


FINAL: Final = ("completed", "failed", "cancelled")
"""How a migration can end."""

logging.getLogger("qemu.qmp").setLevel(logging.CRITICAL + 1)  # what it has to say comes as an error


class MonitorError(PlasmaError):
    """QEMU said no, did not answer in time, or is gone."""


class GuestMonitor:
    """A connection; from `connect`."""

    def __init__(self, client: QMPClient) -> None:
        self._client = client

    async def execute(self, command: str, arguments: dict[str, object] | None = None) -> Any:
        """The answer. Raises `MonitorError`."""
        try:
            async with asyncio.timeout(ANSWER_S):
                return await self._client.execute(command, arguments)
        except ExecuteError as error:
            raise MonitorError(f"QEMU refused {command}: {error}") from error
        except QMPError as error:
            raise MonitorError(f"QEMU is gone: {error}") from error
        except TimeoutError:
            raise MonitorError(f"QEMU did not answer {command} within {ANSWER_S:g} s") from None

    async def migration_status(self, *, within_s: float) -> dict[str, Any]:
        """What `query-migrate` says: as soon as the migration has ended, or gets another status, or time is over."""
        with self._client.listener("MIGRATION") as events:
            status: dict[str, Any] = await self.execute("query-migrate")
            if status.get("status") not in FINAL:
                try:
                    async with asyncio.timeout(within_s):
                        await events.get()
                except TimeoutError:
                    pass
                status = await self.execute("query-migrate")
            return status


@asynccontextmanager
async def connect(path: str) -> AsyncIterator[GuestMonitor]:
    """To the monitor at a socket, which may be about to be made. Raises `MonitorError`."""
    problem = "no answer"
    try:
        async with asyncio.timeout(_CONNECT_S):
            while True:
                client = QMPClient("guest")
                try:
                    await client.connect(path)
                    break
                except (QMPError, OSError) as error:
                    problem = str(error)
                await asyncio.sleep(_AGAIN_S)
    except TimeoutError:
        raise MonitorError(f"QEMU cannot be asked: {problem}") from None
    try:
        yield GuestMonitor(client)
    finally:
        try:
            await client.disconnect()
        except (QMPError, OSError, EOFError):
            pass  # how the connection ended: QEMU has
