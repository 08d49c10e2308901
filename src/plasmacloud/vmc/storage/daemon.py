"""The storage daemon: the QEMU process that serves a pool's disks over NBD.

It is a QEMU without a machine because, unlike `qemu-storage-daemon`, that can break the connection to an unresponsive
server. Its monitor is a socket pair, so no other process can connect to it. The daemon inherits the lock of the pool's
directory, so a server that acquires the lock knows that no old daemon is left.

``exports`` and ``incoming`` list the exports that may be open. An entry is added before the command that opens the
export, and removed only when the daemon confirms that the export is gone, or has exited.
"""

import array
import asyncio
import contextlib
import logging
import os
import signal
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from qemu.qmp import ExecuteError, QMPClient, QMPError

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.tls import PoolTls
from plasmacloud.vmc.tls_credentials import add_credentials

ANSWER_S = 3.0
"""A daemon that takes longer to answer a command is hung, and so are all its disks. It is killed."""
_AT_ONCE = 4
"""The number of commands in flight, which keeps the daemon busy while a response is being read."""
CLOSE_S = 2.0
PULSE: Final = "pulse"
"""The name of an export without a disk, which peers and hosts read as a health check."""
_EVENTS: Final = ("BLOCK_EXPORT_DELETED", "JOB_STATUS_CHANGE", "BLOCK_JOB_ERROR", "QUORUM_REPORT_BAD")

log = get_logger("pool")
logging.getLogger("qemu.qmp").setLevel(logging.CRITICAL + 1)  # The daemon's exit is logged once, by this module.


class DaemonError(PlasmaError):
    """A command to the storage daemon failed, or the daemon is not running."""


class StorageDaemon:
    """One QEMU process that serves disks on ``listen``. Its owner waits for ``ended`` and restarts it."""

    def __init__(self, qemu: Qemu, listen: Address, log_path: Path, lock: int, tls: PoolTls | None = None) -> None:
        self.tls = tls or PoolTls()
        self._reading_files = asyncio.Lock()
        self._served_with: dict[str, object] | None = None
        self.exports: dict[str, dict[int, str]] = {}  # export ids by disk and generation
        self.incoming: dict[str, dict[int, str]] = {}  # export ids by disk and epoch, for a primary's writes
        self.on_event: Callable[[str, Mapping[str, Any]], None] = lambda _event, _data: None
        self.on_end: Callable[[], None] = lambda: None
        self.ended = asyncio.Event()
        self.ended.set()
        self.ready = asyncio.Event()
        self._qemu = qemu
        self._listen = listen
        self._log_path = log_path
        self._lock = lock
        self._process: ManagedProcess | None = None
        self._monitor: QMPClient | None = None
        self._leaving: asyncio.Future[None] | None = None
        self.nodes: dict[str, str] = {}  # by disk: the node that has its file open
        self.filters: dict[str, str] = {}  # by node: the filter that a mirror job may have put above it
        self._count = 0
        self._closing: dict[str, asyncio.Event] = {}  # by identifier: set when the export is gone
        self._noticing: asyncio.Task[None] | None = None
        self._turns = asyncio.Semaphore(_AT_ONCE)

    @property
    def pid(self) -> int:
        """The daemon's PID, or 0 if it is not running."""
        return self._process.pid if self._process is not None and self._process.running else 0

    async def start(self) -> None:
        """Start the process, without exports. Raises `DaemonError`."""
        assert self.ended.is_set()
        listener = _listen(self._listen)
        ours, theirs = socket.socketpair()
        with theirs:
            argv = [str(self._qemu.system), *self._qemu.arguments, "-machine", "none", "-nodefaults"]
            argv += ["-display", "none", "-chardev", f"socket,id=monitor,fd={theirs.fileno()}"]
            argv += ["-mon", "chardev=monitor,mode=control"]
            self._process = ManagedProcess(
                "the storage daemon",
                argv,
                log_path=self._log_path,
                env=self._qemu.full_environment(),
                pass_fds=(theirs.fileno(), self._lock),
            )
            try:
                self._process.start()
            except PlasmaError:
                ours.close()
                listener.close()
                raise
        self.ended.clear()
        watcher = os.pidfd_open(self._process.pid)
        asyncio.get_running_loop().add_reader(watcher, self._on_end, watcher)
        monitor = QMPClient("storage")  # Not shared until connected: a second disconnect would break it.
        try:
            with listener:
                async with asyncio.timeout(ANSWER_S * 3):
                    await monitor.connect(ours)
                self._monitor, self._noticing = monitor, asyncio.create_task(self._follow_events(monitor))
                # A descriptor comes with the next bytes on the monitor's socket; spaces between commands are allowed.
                ours.sendmsg([b" "], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [listener.fileno()]))])
                await self.execute("getfd", {"fdname": "door"})
            address = {"type": "fd", "data": {"str": "door"}}
            await self.execute("nbd-server-start", {"addr": address, "max-connections": 0, **await self._secure()})
            await self.execute("blockdev-add", {"driver": "null-co", "node-name": PULSE, "size": 512})
            await self.execute("block-export-add", {"type": "nbd", "id": PULSE, "node-name": PULSE, "name": PULSE})
        except (DaemonError, QMPError, OSError, TimeoutError) as error:
            await self.kill()
            raise DaemonError(f"cannot serve disks on {self._listen}: {str(error) or self.last_log_line()}") from error
        self.ready.set()

    async def _secure(self) -> dict[str, object]:
        """Return the NBD server's TLS options, which make clients present a certificate if TLS is required."""
        if not self.tls.required or self.tls.credentials is None:
            return {}
        self._served_with = self.tls.credentials.as_server()
        return {"tls-creds": await add_credentials(self.execute, self._served_with)}

    @property
    def certificate_is_old(self) -> bool:
        """Whether the certificate was renewed after the daemon loaded it. Only a restart loads the new one."""
        if self._served_with is None or self.tls.credentials is None:
            return False
        return self._served_with != self.tls.credentials.as_server()

    async def client_credentials(self) -> str:
        """Return the id of the TLS credentials for outgoing connections. Raises `DaemonError` and `TlsMissing`."""
        async with self._reading_files:
            return await add_credentials(self.execute, self.tls.as_client())

    def _on_end(self, watcher: int) -> None:
        """Reset the state after the process has exited. None of its writes can still be in flight."""
        asyncio.get_running_loop().remove_reader(watcher)
        os.close(watcher)
        assert self._process is not None
        self._process.wait(1.0)
        for over in (self.exports, self.incoming, self.nodes, self.filters):
            over.clear()
        for gone in self._closing.values():
            gone.set()
        self._closing.clear()
        self.ready.clear()
        self.ended.set()
        self.on_end()
        if self._monitor is not None and self._noticing is not None:
            self._leaving = asyncio.ensure_future(_leave(self._monitor, self._noticing))
            self._monitor = None

    async def open(self, disk: str, generation: int, name: str, path: Path, *, write_through: bool = False) -> None:
        """Open the export ``name`` of a disk for one generation. Raises `DaemonError`."""
        assert not self.exports.get(disk), "only one generation may be open"
        assert not self.incoming.get(disk), "a secondary replica cannot be exported to a guest"
        await self._open(self.exports, disk, generation, f"g{generation}", name, path, write_through=write_through)

    async def open_incoming(self, disk: str, epoch: int, name: str, path: Path, about: str) -> None:
        """Open the export ``name`` for the primary's writes, with ``about`` as its NBD description.

        Raises `DaemonError`.
        """
        assert not self.exports.get(disk), "a primary replica cannot receive another server's writes"
        assert not self.incoming.get(disk), "only one epoch may be open"
        await self._open(self.incoming, disk, epoch, f"c{epoch}", name, path, about)

    async def _open(
        self,
        table: dict[str, dict[int, str]],
        disk: str,
        number: int,
        ending: str,
        name: str,
        path: Path,
        about: str = "",
        *,
        write_through: bool = False,
    ) -> None:
        node = await self.node(disk, path)
        identifier = f"{node}.{ending}"
        table.setdefault(disk, {})[number] = identifier
        arguments = {"type": "nbd", "id": identifier, "name": name, "writable": True}
        arguments |= {"description": about, "writethrough": write_through}
        try:
            await self._add_export(node, arguments)
        except Refused:
            table.get(disk, {}).pop(number, None)
            raise

    async def _add_export(self, node: str, arguments: Mapping[str, object]) -> None:
        """An export below a mirror job's filter would bypass the job. The filter exists only while the job runs."""
        if node in self.filters:
            with contextlib.suppress(Refused):
                await self.execute("block-export-add", {**arguments, "node-name": self.filters[node]})
                return
        await self.execute("block-export-add", {**arguments, "node-name": node})

    async def node(self, disk: str, path: Path) -> str:
        """Return the block node of a disk's file, and open the file if necessary. Raises `DaemonError`."""
        node = self.nodes.get(disk)
        if node is None:
            self._count += 1
            node = f"disk{self._count}"
            file = {"driver": "file", "node-name": f"{node}.image", "filename": str(path), "discard": "unmap"}
            await self.execute("blockdev-add", raw_node(node, file))
            self.nodes[disk] = node
        return node

    async def has_lost_writes(self, disk: str) -> bool:
        """Return whether a sync of this secondary replica has failed in the daemon. Raises `DaemonError`.

        Linux reports a failed writeback once for each open file, so only QEMU may know. QEMU then fails every later
        flush, and reopening a node flushes it.
        """
        node = self.nodes.get(disk)
        try:
            if node is not None:
                await self.execute("blockdev-reopen", {"options": [raw_node(node, f"{node}.image")]})
        except Refused:
            return True
        return False

    async def yank(self, node: str) -> None:
        """Break an NBD connection, also while the daemon is blocked waiting for it. Raises `Ended` or `Refused`."""
        await self._execute("yank", {"instances": [{"type": "block-node", "node-name": node}]}, out_of_band=True)

    async def close(self, disk: str, generation: int) -> None:
        """Close an export, disconnect its clients, and wait until none of its writes is in flight.

        Raises `DaemonError` if that cannot be confirmed.
        """
        await self._close(self.exports.get(disk, {}), generation)

    async def close_incoming(self, disk: str, epoch: int) -> None:
        """Close the export that receives a primary's writes, with the same guarantee as `close`."""
        await self._close(self.incoming.get(disk, {}), epoch)

    async def cut(self, disk: str, generation: int) -> None:
        """Disconnect an export's clients, so that no further reply reaches them. `close` must follow."""
        identifier = self.exports.get(disk, {}).get(generation)
        if identifier is not None:
            await self._hang_up(identifier)

    async def _hang_up(self, identifier: str) -> asyncio.Event:
        """Start to delete an export, and return an event that is set when the export or the daemon is gone."""
        gone = self._closing.get(identifier)
        if gone is None:
            gone = self._closing[identifier] = asyncio.Event()
            try:
                await self.execute("block-export-del", {"id": identifier, "mode": "hard"})
            except Refused:
                self._closing.pop(identifier, None)
                raise
        return gone

    async def _close(self, open_: dict[int, str], number: int) -> None:
        identifier = open_.get(number)
        if identifier is None:
            return
        gone = await self._hang_up(identifier)
        try:
            async with asyncio.timeout(CLOSE_S):
                await gone.wait()
        except TimeoutError:
            raise DaemonError("the closed export still has writes in flight") from None
        self._closing.pop(identifier, None)
        open_.pop(number, None)

    async def _follow_events(self, monitor: QMPClient) -> None:
        """Dispatch QMP events. BLOCK_EXPORT_DELETED means that the last request of a closed export has finished."""
        with monitor.listener(_EVENTS) as events:
            async for event in events:
                data = event["data"]
                assert isinstance(data, dict)
                if event["event"] != _EVENTS[0]:
                    self.on_event(str(event["event"]), data)
                elif data["id"] in self._closing:
                    self._closing[data["id"]].set()

    async def release(self, disk: str) -> None:
        """Close the file of a disk that has no export and no mirror. Raises `DaemonError`."""
        assert not self.exports.get(disk)
        assert not self.incoming.get(disk)
        node = self.nodes.get(disk)
        if node is not None:
            await self.execute("blockdev-del", {"node-name": node})
            self.nodes.pop(disk, None)

    async def kill(self) -> None:
        """Kill the daemon, which closes all exports. Raises `DaemonError` if it does not exit."""
        self._signal(signal.SIGKILL)
        await self._wait_for_end()

    async def stop(self) -> None:
        """Stop the daemon gracefully, which syncs its files."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)  # A stopped process must resume to handle SIGTERM.
        try:
            await self._wait_for_end()
        except DaemonError:
            await self.kill()

    def _signal(self, signum: int) -> None:
        try:
            if self._process is not None:
                self._process.signal(signum)
        except ProcessError:
            pass  # It has already exited.

    async def _wait_for_end(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_S * 2):
                await self.ended.wait()
        except TimeoutError as error:
            raise DaemonError("the storage daemon has not exited; it is probably blocked on disk I/O") from error
        if self._leaving is not None:
            await self._leaving

    async def execute(self, command: str, arguments: Mapping[str, object] | None = None) -> Any:
        """Run a QMP command and return its result. Raises `Ended` or `Refused`."""
        return await self._execute(command, arguments or {}, out_of_band=False)

    async def _execute(self, command: str, arguments: Mapping[str, object], *, out_of_band: bool) -> Any:
        monitor = self._monitor
        if monitor is None:
            raise Ended("the storage daemon is not running")
        async with contextlib.nullcontext() if out_of_band else self._turns:
            try:
                async with asyncio.timeout(ANSWER_S):
                    answer = await monitor.execute(command, dict(arguments), oob=out_of_band)
            except ExecuteError as error:
                raise Refused(str(error)) from error
            except QMPError as error:
                raise Ended("the storage daemon has exited") from error
            except TimeoutError:
                log.warning("the storage daemon does not respond; killing it", command=command)
                if monitor is self._monitor:
                    await self.kill()
        if monitor is not self._monitor:
            raise Ended("the storage daemon has exited")
        return answer

    def last_log_line(self) -> str:
        try:
            lines = self._log_path.read_text(errors="replace").strip().splitlines()
        except OSError:
            lines = []
        return lines[-1] if lines else "the storage daemon exited without a message"


def raw_node(name: str, child: str | Mapping[str, object]) -> dict[str, object]:
    """Return the options of a node that passes every request on to ``child``."""
    return {"driver": "raw", "node-name": name, "discard": "unmap", "file": child}


def _listen(address: Address) -> socket.socket:
    """Return a listening socket with TCP_NODELAY. Raises `DaemonError`.

    QEMU does not set that option, so each connection would start with two delayed ACKs. That would add 87 ms to every
    failover and to the downtime of every migration.
    """
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
        listener = socket.socket(family, kind, protocol)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Accepted sockets inherit it.
            listener.bind(place)
            listener.listen(socket.SOMAXCONN)
        except OSError:
            listener.close()
            raise
    except OSError as error:
        raise DaemonError(f"cannot serve disks on {address}: {error.strerror or error}") from error
    return listener


class Ended(DaemonError):
    """The daemon has exited. Its exports are closed, and earlier commands no longer have any effect."""


class Refused(DaemonError):
    """The daemon is running and rejected the command."""


async def _leave(monitor: QMPClient, noticing: asyncio.Task[None]) -> None:
    await cancel_all(noticing)
    try:
        await monitor.disconnect()
    except (QMPError, OSError, EOFError):
        pass  # The connection failed because its process has exited.
