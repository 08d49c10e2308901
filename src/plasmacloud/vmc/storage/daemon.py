"""The process that serves the disks over NBD, and its exports.

It is a QEMU without a machine: unlike `qemu-storage-daemon` it can break off the connection to a server that does not
answer. Its monitor is a pair of sockets, so there is no path to it and nobody else can have it. The process inherits
the lock of the pool's directory: who gets that lock knows that no such process is left.

``exports`` and ``incoming`` say what may be open: a number is in them from before the command that opens its export
until it is certain that the export is gone, either because the process says so or because the process has ended.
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
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.tls import PoolTls
from plasmacloud.vmc.tls_credentials import add_credentials

ANSWER_S = 3.0
"""A process that has not answered a command by then hangs, and with it all guests' disks: it is ended."""
_AT_ONCE = 4
"""Commands under way: so many that the process has something to do while an answer is read."""
CLOSE_S = 2.0
PULSE: Final = "pulse"
"""An export without a disk: whoever can read it knows that this process serves."""
_EVENTS: Final = ("BLOCK_EXPORT_DELETED", "JOB_STATUS_CHANGE", "BLOCK_JOB_ERROR", "QUORUM_REPORT_BAD")

log = get_logger("pool")
logging.getLogger("qemu.qmp").setLevel(logging.CRITICAL + 1)  # the end of the process is told once, here


class DaemonError(PlasmaError):
    """The process did not do what it was told, or it does not run."""


class StorageDaemon:
    """One process that serves disks on ``listen``. Started again after its end by whoever waits for `ended`."""

    def __init__(self, qemu: Qemu, listen: Address, log_path: Path, lock: int, tls: PoolTls | None = None) -> None:
        self.tls = tls or PoolTls()
        self._reading_files = asyncio.Lock()
        self._served_with: dict[str, object] | None = None
        self.exports: dict[str, dict[int, str]] = {}  # by disk and generation: the identifier of the export
        self.incoming: dict[str, dict[int, str]] = {}  # the same by epoch, for the writes of another server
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
        """Of the process; 0: there is none."""
        return self._process.pid if self._process is not None and self._process.running else 0

    async def start(self) -> None:
        """Start the process, without exports. Raises `DaemonError`."""
        assert self.ended.is_set()
        door = _listen(self._listen)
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
                door.close()
                raise
        self.ended.clear()
        watcher = os.pidfd_open(self._process.pid)
        asyncio.get_running_loop().add_reader(watcher, self._on_end, watcher)
        monitor = QMPClient("storage")  # nobody else may have it while it connects: a second hang-up breaks it
        try:
            with door:
                async with asyncio.timeout(ANSWER_S * 3):
                    await monitor.connect(ours)
                self._monitor, self._noticing = monitor, asyncio.create_task(self._follow_events(monitor))
                # A descriptor comes with the next bytes on the monitor's socket; spaces between commands are allowed.
                ours.sendmsg([b" "], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [door.fileno()]))])
                await self.execute("getfd", {"fdname": "door"})
            address = {"type": "fd", "data": {"str": "door"}}
            await self.execute("nbd-server-start", {"addr": address, "max-connections": 0, **await self._secure()})
            await self.execute("blockdev-add", {"driver": "null-co", "node-name": PULSE, "size": 512})
            await self.execute("block-export-add", {"type": "nbd", "id": PULSE, "node-name": PULSE, "name": PULSE})
        except (DaemonError, QMPError, OSError, TimeoutError) as error:
            await self.kill()
            raise DaemonError(f"cannot serve disks on {self._listen}: {str(error) or self.last_words()}") from error
        self.ready.set()

    async def _secure(self) -> dict[str, object]:
        """For the server: whoever connects needs a certificate, if that is required."""
        if not self.tls.required or self.tls.credentials is None:
            return {}
        self._served_with = self.tls.credentials.as_server()
        return {"tls-creds": await add_credentials(self.execute, self._served_with)}

    @property
    def certificate_is_old(self) -> bool:
        """It was renewed, and the process has the one before, until it is started anew."""
        if self._served_with is None or self.tls.credentials is None:
            return False
        return self._served_with != self.tls.credentials.as_server()

    async def client_credentials(self) -> str:
        """Their name, for connections to a server that speaks TLS. Raises `DaemonError` and `TlsMissing`."""
        async with self._reading_files:
            return await add_credentials(self.execute, self.tls.as_client())

    def _on_end(self, watcher: int) -> None:
        """The process is gone, all its threads and their writes with it."""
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
        assert not self.exports.get(disk), "one generation at a time"
        assert not self.incoming.get(disk), "nobody else writes"
        await self._open(self.exports, disk, generation, f"g{generation}", name, path, write_through=write_through)

    async def open_incoming(self, disk: str, epoch: int, name: str, path: Path, about: str) -> None:
        """Open the export ``name`` for the writes of the disk's server. ``about``: it can ask. Raises `DaemonError`."""
        assert not self.exports.get(disk), "this server does not serve the disk"
        assert not self.incoming.get(disk), "one copy at a time"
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
        """The node that has the disk's file open. Raises `DaemonError`."""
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
        """End an export, whoever uses it. Returns when it is certain that none of its writes can come any more.

        Raises `DaemonError` when that cannot be said.
        """
        await self._close(self.exports.get(disk, {}), generation)

    async def close_incoming(self, disk: str, epoch: int) -> None:
        """The same for the writes of another server."""
        await self._close(self.incoming.get(disk, {}), epoch)

    async def cut(self, disk: str, generation: int) -> None:
        """Hang up on whoever uses an export; no answer reaches them any more. `close` has to follow."""
        identifier = self.exports.get(disk, {}).get(generation)
        if identifier is not None:
            await self._hang_up(identifier)

    async def _hang_up(self, identifier: str) -> asyncio.Event:
        """Returns what is set when the export is gone, or the process."""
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
            raise DaemonError("writes of the closed export are still under way") from None
        self._closing.pop(identifier, None)
        open_.pop(number, None)

    async def _follow_events(self, monitor: QMPClient) -> None:
        """The process tells when the last request of a closed export has ended, and the export with it."""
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
        """End the process at once, and all exports with it. Raises `DaemonError` when it does not end."""
        self._signal(signal.SIGKILL)
        await self._wait_for_end()

    async def stop(self) -> None:
        """End the process in order; its files are synced."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)  # one that was frozen must be able to see it
        try:
            await self._wait_for_end()
        except DaemonError:
            await self.kill()

    def _signal(self, signum: int) -> None:
        try:
            if self._process is not None:
                self._process.signal(signum)
        except ProcessError:
            pass  # it has ended

    async def _wait_for_end(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_S * 2):
                await self.ended.wait()
        except TimeoutError as error:
            raise DaemonError("the storage daemon does not end: it waits for a disk") from error
        if self._leaving is not None:
            await self._leaving

    async def execute(self, command: str, arguments: Mapping[str, object] | None = None) -> Any:
        """One command of the monitor; returns what it answers. Raises `Ended` or `Refused`."""
        return await self._execute(command, arguments or {}, out_of_band=False)

    async def _execute(self, command: str, arguments: Mapping[str, object], *, out_of_band: bool) -> Any:
        monitor = self._monitor
        if monitor is None:
            raise Ended("the storage daemon does not run")
        async with contextlib.nullcontext() if out_of_band else self._turns:
            try:
                async with asyncio.timeout(ANSWER_S):
                    answer = await monitor.execute(command, dict(arguments), oob=out_of_band)
            except ExecuteError as error:
                raise Refused(str(error)) from error
            except QMPError as error:
                raise Ended("the storage daemon has ended") from error
            except TimeoutError:
                log.warning("the storage daemon does not answer and is ended", command=command)
                if monitor is self._monitor:
                    await self.kill()
        if monitor is not self._monitor:
            raise Ended("the storage daemon has ended")
        return answer

    def last_words(self) -> str:
        """The end of its log."""
        try:
            lines = self._log_path.read_text(errors="replace").strip().splitlines()
        except OSError:
            lines = []
        return lines[-1] if lines else "the storage daemon ended without a word"


def raw_node(name: str, child: str | Mapping[str, object]) -> dict[str, object]:
    """Return the options of a node that passes every request on to ``child``."""
    return {"driver": "raw", "node-name": name, "discard": "unmap", "file": child}


def _listen(address: Address) -> socket.socket:
    """A socket whose connections send each answer at once. Raises `DaemonError`.

    QEMU does not ask for that, and so each connection would begin with two delayed acknowledgements: 87 ms in every
    failover, and in every gap of a migration.
    """
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
        door = socket.socket(family, kind, protocol)
        try:
            door.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            door.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # those that it accepts inherit it
            door.bind(place)
            door.listen(socket.SOMAXCONN)
        except OSError:
            door.close()
            raise
    except OSError as error:
        raise DaemonError(f"cannot serve disks on {address}: {error.strerror or error}") from error
    return door


class Ended(DaemonError):
    """The process does not run any more; its exports are closed, and what it was told does not count."""


class Refused(DaemonError):
    """The process runs and says no."""


async def _leave(monitor: QMPClient, noticing: asyncio.Task[None]) -> None:
    noticing.cancel()
    await asyncio.gather(noticing, return_exceptions=True)
    try:
        await monitor.disconnect()
    except (QMPError, OSError, EOFError):
        pass  # how the connection ended: its process has
