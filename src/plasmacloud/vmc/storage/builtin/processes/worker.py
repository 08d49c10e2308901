"""The program of a worker process."""

import asyncio
import secrets
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from plasmacloud.base.logging import configure_logging, get_logger
from plasmacloud.base.memory.allocator import keep_large_buffers
from plasmacloud.base.memory.out_of_memory import crash_when_out_of_memory
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.vmc.model.drive_load import VolumeLoad
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.moments import MomentFacts, MomentSource
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.routing import ConnectionPipe, disk_of
from plasmacloud.vmc.storage.builtin.engine.server_tls import DiskTls
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata, PoolDirectory
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint, unavailable
from plasmacloud.vmc.storage.builtin.processes.local_disks import LocalDisks
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport, ServerView, WorkerConfig, share_limits
from plasmacloud.vmc.storage.builtin.processes.server_calls import ServerCalls
from plasmacloud.vmc.storage.builtin.processes.worker_drives import WorkerDrives
from plasmacloud.vmc.storage.shared import reserve
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.storage.shared.workers import in_thread

RECLAIM_S: Final = 2.0
"""How long a write on a full drive waits for other workers to free space. This is too short to count as a hang."""
_SPARE_BYTES: Final = 10 << 20

_Arguments = tuple[object, ...]
T = TypeVar("T")
log = get_logger("pool")


def run_worker(config: WorkerConfig, memory: memoryview, descriptors: list[int]) -> None:
    """Serve until the main process has gone. The caller must then exit at once.

    The disks are not stopped, because closing a mirror would acknowledge the writes that still wait for its secondary.
    """
    calls, connections, lock = descriptors
    keep_large_buffers(_SPARE_BYTES, arenas=1)  # Otherwise each thread keeps the largest buffers that it has used.
    configure_logging(survive_stalls=True)

    async def serve() -> None:
        crash_when_out_of_memory(asyncio.get_running_loop())
        worker = Worker(config, memory, ConnectionPipe(socket.socket(fileno=connections)), lock)
        await worker.serve(socket.socket(fileno=calls))

    asyncio.new_event_loop().run_until_complete(serve())


class Worker:
    """The state of a worker. The main process calls its public methods, and its listener uses it as the `Router`."""

    def __init__(self, config: WorkerConfig, memory: memoryview, pipe: ConnectionPipe, lock: int) -> None:
        self._server = server = Endpoint[ServerCalls]()
        self._pipe = pipe
        self._view = ServerView()
        self._files = PoolDirectory(config.directory, lock if config.shared else None, inherited_lock=lock)
        self._files.drives = self._drives = WorkerDrives(config.directory, server)
        tls = PoolTls(config.credentials, required=config.requires_tls)
        self._listener = NbdListener(None, DiskTls(tls.credentials.files) if tls.credentials and tls.required else None)
        self._listener.router = self
        self._stored = StoredFiles(config.directory, tls, lambda: self._view.peer_addresses)
        pool = Pool(
            files=self._files,
            qemu=config.qemu,
            changed=self._changed,
            term_of=lambda disk: server.call(ServerCalls.term_of, disk),
            exports=self._listener.exports,
            closed_exports=self._listener.closed_exports,
            tls=tls,
            stored=self._stored,
            captured=self._captured,
            snapshot_source=lambda disk, rollback: server.call(ServerCalls.snapshot_source, disk, rollback),
        )
        share_limits(pool, memory)
        reserve.reclaim_elsewhere = lambda path: server.wait(server.call(ServerCalls.reclaim, path), RECLAIM_S)
        self._local = LocalDisks(pool, lambda: self._view.silent_servers)
        self._reports: dict[str, DiskReport] = {}  # by disk, once it is loaded: the last one sent
        self._moments: dict[str, MomentSource] = {}
        self._streams: dict[str, tuple[AsyncGenerator[Any, None], asyncio.Lock]] = {}

    async def serve(self, calls: socket.socket) -> None:
        await self._server.connect(calls, self)
        self._listener.accept_from(self._pipe, is_routed=True)
        await run_until_first_ends(self._local.run(), self._server.closed.wait())

    def follow(self, view: ServerView) -> None:
        self._view = view
        self._listener.trust_guests_of(view.guest_authorities)
        self._drives.follow(view.drives)

    async def heartbeat(self) -> float:
        """Report what has changed without an event, such as the progress of a resync. Return the CPU time so far."""
        for name in self._reports:
            self._report(name)
        for subject, damage in self._stored.damage.copy().items():
            if chunks := damage.unrepaired.copy():
                del self._stored.damage[subject]
                self._server.post(ServerCalls.found_damage, subject, chunks)
        return time.process_time()

    async def read_load(self) -> list[VolumeLoad]:
        return await self._local.read_load()

    async def reclaim(self, path: Path) -> None:
        await in_thread(reserve.reclaim_here, path)

    # -- connections ------------------------------------------------------------------------------------------------

    def route(self, export: str) -> ConnectionPipe | None:
        return None if disk_of(export, self._local.disks) else self._pipe

    def guess(self) -> None:
        return None

    def guest_exports(self) -> dict[str, str]:
        return {}

    # -- disks ------------------------------------------------------------------------------------------------------

    async def load(self, name: str, previous: DiskMetadata) -> None:
        """Load a disk as a starting server does. ``previous`` is the metadata that its last worker has reported."""
        self._local.add(name, *await in_thread(self._files.recover_disk, name, previous.vm, previous.uuid))
        disk = self._local.disks[name]
        if previous.shared and 0 < disk.replica.files.metadata.serial < previous.serial:
            log.error("the files of a replica are older than they were before its worker ended", disk=name)
            await disk.distrust(previous.serial)
        await disk.reopen()
        self._reports[name] = DiskReport.of(disk)
        self._server.post(ServerCalls.report, name, self._reports[name])

    def forget(self, name: str) -> None:
        self._local.remove(name)
        self._reports.pop(name, None)

    async def run(self, name: str, function: Callable[..., Awaitable[T]], arguments: _Arguments) -> T:
        """Call ``function`` with a disk, and return its result. The disk's new state is reported before the reply."""
        try:
            return await function(self._disk(name), *arguments)
        finally:
            self._report(name)

    def apply(self, name: str, function: Callable[..., None], arguments: _Arguments) -> None:
        function(self._disk(name), *arguments)
        self._report(name)

    def _disk(self, name: str) -> Disk:
        if name not in self._reports:
            raise unavailable()
        return self._local.disks[name]

    def _changed(self, vm: str) -> None:
        for name, report in self._reports.items():
            if report.files.metadata.vm == vm:  # The caller may be halfway through a change.
                asyncio.get_running_loop().call_soon(self._report, name)

    def _report(self, name: str) -> None:
        if name in self._reports and (report := DiskReport.of(self._local.disks[name])) != self._reports[name]:
            self._reports[name] = report
            self._server.post(ServerCalls.report, name, report)

    # -- moments and streams, which are kept under a key until the main process closes them --------------------------

    async def capture(self, key: str, name: str, label: str, since: str) -> MomentFacts:
        self._moments[key] = await self._disk(name).open_moment(label, since)
        return self._moments[key].facts

    def _captured(self, disk: str, label: str, moment: MomentSource) -> None:
        self._moments[key := secrets.token_hex(8)] = moment
        self._server.post(ServerCalls.captured, disk, label, key, moment.facts)

    async def use_moment(self, key: str, call: _Arguments) -> object:
        if key not in self._moments:
            raise OSError("the point-in-time view is closed")
        moment = self._moments.pop(key) if call == ("close",) else self._moments[key]
        return await moment.call(*call)

    async def open_stream(self, key: str, name: str, function: Callable[..., Any], arguments: _Arguments) -> None:
        self._streams[key] = function(self._disk(name), *arguments), asyncio.Lock()

    async def next_item(self, key: str, disk: str) -> list[Any]:
        """Return the next item of a stream, or an empty list at its end. The ``disk`` is reported before the reply."""
        items, lock = self._streams[key]
        async with lock:
            try:
                return [await anext(items)]
            except StopAsyncIteration:
                return []
            finally:
                self._report(disk)

    async def close_stream(self, key: str) -> None:
        if key in self._streams:
            items, lock = self._streams.pop(key)
            async with lock:  # A cancelled `next_item` may still be running.
                await items.aclose()
