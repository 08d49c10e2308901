"""Live migration between simulated QEMU processes: a few passes over a TCP connection, with a return path.

As in QEMU, the TLS handshake and the last pass block the main loop, and `yank` misses a connection in its handshake.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

from plasmacloud.base.address import parse_address

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.hosts.qemu import Json, Qemu

_PASS = b"pass\n"
_PASS_BYTES = 16 << 20


class Migration:
    """The migration commands of one process."""

    def __init__(self, qemu: "Qemu") -> None:
        self._qemu = qemu
        self._info: dict[str, Any] = {}
        self._sending: asyncio.Task[None] | None = None
        self._address = ""

    def qmp_query_migrate(self, _: "Json") -> "Json":
        return self._info

    async def qmp_migrate_incoming(self, arguments: "Json") -> None:
        host = arguments["uri"].split(":")[1]
        server = await asyncio.start_server(self._receive, host, 0)
        self._info = {"socket-address": [{"host": host, "port": str(server.sockets[0].getsockname()[1])}]}

    def qmp_migrate(self, arguments: "Json") -> None:
        self._info, self._address = {}, arguments["uri"].removeprefix("tcp:")
        self._announce("setup")
        self._sending = self._qemu.tasks.create_task(self._send())

    def qmp_migrate_cancel(self, _: "Json") -> None:
        if self._sending is not None:
            self._sending.cancel()

    def yank(self) -> None:
        if self._info.get("status") != "setup":
            self.qmp_migrate_cancel({})

    def shut_down_sockets(self, address: str) -> None:
        """Break the connection to ``address`` from another process."""
        if self._sending is not None and address == self._address:
            self._sending.get_loop().call_soon_threadsafe(self._sending.cancel)

    def _announce(self, status: str) -> None:
        self._info["status"] = status
        self._qemu.emit("MIGRATION", status=status)

    async def _send(self) -> None:
        qemu, before = self._qemu, ""
        try:
            reader, writer = await asyncio.open_connection(*parse_address(self._address))
            with contextlib.closing(writer):
                async with qemu.main_loop:
                    await self._exchange(reader, writer)
                self._announce("active")
                await self._copy_memory(reader, writer)
                async with qemu.main_loop:
                    before = qemu.status
                    await qemu.stop("finish-migrate")
                    qemu.status = "finish-migrate"
                    if qemu.guest is None or not await qemu.flush():
                        raise OSError("cannot flush the disk")
                    await self._exchange(reader, writer)
                    await qemu.release_disk()
                qemu.guests.in_transit[qemu.serial] = qemu.guest, qemu.resumptions
                writer.write(b"%d\n" % qemu.serial)
                qemu.guests.on_switchover()
                await reader.readexactly(1)
        except (OSError, EOFError, asyncio.CancelledError) as error:
            qemu.guests.note("migration-fails-at-switchover" if before else "migration-fails")
            self._announce("cancelled" if isinstance(error, asyncio.CancelledError) else "failed")
            if before == "running":  # QEMU does this by itself, even if it was told to stop during the switchover.
                qemu.resume()
            elif before:
                qemu.status = before
        else:
            qemu.guests.note("migration-completes")
            qemu.status = "postmigrate"
            self._announce("completed")

    async def _copy_memory(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for number in range(1, self._qemu.rng.randint(2, 5)):
            memory = {"transferred": number * _PASS_BYTES, "remaining": _PASS_BYTES >> number, "total": _PASS_BYTES}
            pages = {"normal": number * _PASS_BYTES // 4096, "duplicate": 0, "page-size": 4096}
            self._info["ram"] = memory | pages | {"dirty-sync-count": number, "mbps": 1000.0}
            await self._exchange(reader, writer)
            await asyncio.sleep(self._qemu.rng.uniform(0.0, 1.0))

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(_PASS)
        await reader.readexactly(1)

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        qemu = self._qemu
        self._announce("active")
        try:
            while (line := await reader.readuntil()) == _PASS:
                writer.write(b".")
        except (OSError, EOFError) as error:
            qemu.process.error = error
            qemu.process.kill()
        (qemu.guest, qemu.resumptions), qemu.status = qemu.guests.in_transit[int(line)], "paused"
        self._announce("completed")
        writer.write(b".")
        writer.close()
