"""The agent's QMP connection to a guest, for multi-step operations such as live migration.

The keeper pauses, resumes and stops guests through a separate monitor.
"""

import asyncio
import contextlib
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
"""The final states of a migration."""

logging.getLogger("qemu.qmp").setLevel(logging.CRITICAL + 1)  # its errors reach us as exceptions


class MonitorError(PlasmaError):
    """QEMU rejected a command, did not answer in time, or has exited."""


class CommandRefused(MonitorError):
    """QEMU has answered a command with an error."""


class GuestMonitor:
    """An open QMP connection, created by `connect`."""

    def __init__(self, client: QMPClient) -> None:
        self._client = client

    async def execute(self, command: str, arguments: dict[str, object] | None = None) -> Any:
        """Run a QMP command and return its result. Raises `MonitorError`."""
        try:
            async with asyncio.timeout(ANSWER_S):
                return await self._client.execute(command, arguments)
        except ExecuteError as error:
            raise CommandRefused(f"QEMU refused {command}: {error}") from error
        except QMPError as error:
            raise MonitorError(f"lost the connection to QEMU: {error}") from error
        except TimeoutError:
            raise MonitorError(f"QEMU did not answer {command} within {ANSWER_S:g} s") from None

    async def break_migration(self) -> None:
        """Close the established connections of a migration. This works even while QEMU is blocked in sending."""
        with contextlib.suppress(QMPError, TimeoutError):
            async with asyncio.timeout(_CONNECT_S):
                yank = self._client.make_execute_msg("yank", {"instances": [{"type": "migration"}]}, oob=True)
                await self._client.execute_msg(yank)

    def send_descriptor(self, descriptor: int) -> None:
        """Pass an open file to QEMU, for the `getfd` command that follows."""
        self._client.send_fd_scm(descriptor)

    async def next_event(self) -> tuple[str, dict[str, Any]]:
        """Wait for the next event since connecting, and return its name and data."""
        events = self._client.events
        message: Any = await events.get()
        if events.empty():
            events.clear()  # The library keeps every event otherwise.
        return message["event"], message.get("data", {})

    async def migration_status(self, *, within_s: float) -> dict[str, Any]:
        """Return `query-migrate`'s result once the migration ends, changes status, or ``within_s`` has passed."""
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
async def connect(path: str, *, within_s: float = _CONNECT_S) -> AsyncIterator[GuestMonitor]:
    """Connect to the monitor socket at ``path``, waiting briefly for it to appear. Raises `MonitorError`."""
    problem = "no answer"
    try:
        async with asyncio.timeout(within_s):
            while True:
                client = QMPClient("guest")
                try:
                    await client.connect(path)
                    break
                except (QMPError, OSError) as error:
                    problem = str(error)
                except AssertionError:  # This is how the library reports a QEMU that exits right after the handshake.
                    problem = "QEMU has closed the connection"
                    await _disconnect(client)
                await asyncio.sleep(_AGAIN_S)
    except TimeoutError:
        raise MonitorError(f"cannot connect to QEMU's monitor: {problem}") from None
    try:
        yield GuestMonitor(client)
    finally:
        await _disconnect(client)


async def _disconnect(client: QMPClient) -> None:
    async def disconnect() -> None:
        with contextlib.suppress(QMPError, OSError, EOFError):  # QEMU has already closed the connection.
            await client.disconnect()

    await asyncio.shield(disconnect())  # If this is cancelled, the library leaves its reader's error uncollected.
