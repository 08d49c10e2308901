"""Keeps one worker running for a set of disks, and replaces it when it dies or hangs."""

import asyncio
import contextlib
import functools
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.hang_clock import HangClock, read_activity
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.listener import NbdListener
from plasmacloud.vmc.storage.builtin.engine.routing import ConnectionPipe
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport, ServerView, WorkerConfig
from plasmacloud.vmc.storage.builtin.processes.remote_disk import RemoteDisk, remote_moment
from plasmacloud.vmc.storage.builtin.processes.server_calls import ServerCalls
from plasmacloud.vmc.storage.builtin.processes.spawner import Spawner, WorkerProcess
from plasmacloud.vmc.storage.builtin.processes.worker import Worker, run_worker
from plasmacloud.vmc.storage.builtin.replication.hangs import HUNG_S, TICK_S
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

HEARTBEAT_S: Final = 1.0
_LOAD_WINDOW_S: Final = 60.0
_STALLED_S: Final = 10.0
"""A disk is handed to another server if its worker can be neither reached nor replaced for this long."""

log = get_logger("pool")


class Supervisor:
    """Runs the worker of ``disks``. ``reclaim`` frees temporary files in the workers of the other supervisors."""

    def __init__(
        self,
        spawner: Spawner,
        pool: Pool,
        listener: NbdListener,
        reclaim: Callable[["Supervisor", Path], Awaitable[None]],
    ) -> None:
        self.disks: dict[str, RemoteDisk] = {}
        self.worker: Endpoint[Worker] | None = None
        self.pipe: ConnectionPipe | None = None
        self.load = 0.0
        """The share of a core that the worker has used recently."""
        self._spawner, self._pool, self._listener, self._reclaim = spawner, pool, listener, reclaim
        self._view = ServerView()
        self._is_needed = asyncio.Event()
        self._loading: dict[str, asyncio.Task[None]] = {}
        self._unloaded_s: dict[str, float] = {}  # by disk that has no worker: for how long
        self._silence = HangClock(TICK_S)

    @property
    def is_responsive(self) -> bool:
        return self.worker is not None and not self._silence.hung_s

    def add(self, disk: RemoteDisk) -> None:
        self.disks[disk.name] = disk
        self._unloaded_s[disk.name] = 0.0
        self._is_needed.set()
        self._begin_loading(disk)

    def remove(self, name: str) -> None:
        del self.disks[name]
        self._loading.pop(name, None)
        if self.worker is not None:
            self.worker.post(Worker.forget, name)

    def follow(self, view: ServerView) -> None:
        if view != self._view and self.worker is not None:
            self.worker.post(Worker.follow, view)
        self._view = view

    def find_stalled_disks(self) -> None:
        """Update `RemoteDisk.is_stalled`. Each call counts as `HEARTBEAT_S`, so a frozen server counts no time."""
        self._unloaded_s = {name: waited_s + HEARTBEAT_S for name, waited_s in self._unloaded_s.items()}
        for name, disk in self.disks.items():
            is_stalled = self._unloaded_s.get(name, self._silence.hung_s) >= _STALLED_S
            if is_stalled and not disk.is_stalled:
                log.warning("a disk has no responsive storage worker", disk=name, for_s=_STALLED_S)
            disk.is_stalled = is_stalled

    async def run(self) -> None:
        """Keep a worker running from the first disk until cancelled. Raises `PlasmaError` if none can ever start."""
        await self._is_needed.wait()
        errors = ErrorThrottle("start a storage worker")
        while True:
            began = time.monotonic()
            try:
                await self._run_process()
            except OSError as error:
                errors.failed(str(error))
            await asyncio.sleep(began + HEARTBEAT_S - time.monotonic())

    async def _run_process(self) -> None:
        """Start a worker, and return when it has certainly ended."""
        worker = Endpoint[Worker]()
        calls = ServerCalls(
            pool=self._pool,
            on_report=functools.partial(self._on_report, worker),
            on_capture=lambda disk, label, *moment: self._pool.captured(disk, label, remote_moment(worker, *moment)),
            reclaim_in_other_workers=functools.partial(self._reclaim, self),
        )
        with contextlib.closing(worker), contextlib.closing(await self._spawn(worker, calls)) as process:
            log.info("started a storage worker", pid=process.pid, disks=len(self.disks))
            self.worker = worker
            worker.post(Worker.follow, self._view)
            for disk in self.disks.values():
                self._begin_loading(disk)
            try:
                with contextlib.suppress(OSError):
                    await run_until_first_ends(self._wait_for_hang(worker, process.pid), worker.closed.wait())
            finally:
                process.kill()
                worker.close()
                self.worker, self.pipe, self._silence = None, None, HangClock(TICK_S)
                self._unloaded_s = dict.fromkeys(self.disks, 0.0) | self._unloaded_s
                await cancel_all(*self._loading.values())
            await process.wait()
        log.error("a storage worker has ended; restarting it", pid=process.pid, disks=len(self.disks))
        if calls.held:  # After an error, the entries stay held until the server restarts.
            await in_thread(self._pool.files.drives.links.recover, calls.held)

    async def _spawn(self, worker: Endpoint[Worker], calls: ServerCalls) -> WorkerProcess:
        pool = self._pool
        config = WorkerConfig(
            directory=pool.files.directory,
            shared=pool.files.shared,
            qemu=pool.qemu,
            credentials=pool.tls.credentials,
            requires_tls=pool.tls.required,
        )
        our_calls, their_calls = socket.socketpair()
        with their_calls:
            await worker.connect(our_calls, calls)
            our_pipe, their_pipe = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with their_pipe:
                pipe = ConnectionPipe(our_pipe)
                descriptors = their_calls.fileno(), their_pipe.fileno(), pool.files.lock
                process = await in_thread(self._spawner.spawn, functools.partial(run_worker, config), descriptors)
        self.pipe = pipe
        self._listener.accept_from(pipe, is_routed=False)
        return process

    async def _wait_for_hang(self, worker: Endpoint[Worker], pid: int) -> None:
        """Return once the worker's event loop hangs. A hung drive or a lack of CPU time does not count."""
        cpu_s: float | None = None
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            heartbeat = asyncio.ensure_future(worker.call(Worker.heartbeat))
            try:
                while not (await asyncio.wait({heartbeat}, timeout=TICK_S))[0]:
                    self._silence.observe(time.monotonic(), await in_thread(read_activity, pid))
                    if self._silence.fatal_s >= HUNG_S:
                        log.error("a storage worker does not respond; killing it", pid=pid, for_s=HUNG_S)
                        return
            finally:
                await cancel_all(heartbeat)
            if heartbeat.exception() is None:
                before_s, cpu_s = cpu_s, heartbeat.result()
                self.load += (cpu_s - (before_s or cpu_s) - self.load * HEARTBEAT_S) / _LOAD_WINDOW_S
            self._silence = HangClock(TICK_S)

    def _begin_loading(self, disk: RemoteDisk) -> None:
        if self.worker is not None:
            self._loading[disk.name] = asyncio.create_task(self._load(self.worker, disk))

    async def _load(self, worker: Endpoint[Worker], disk: RemoteDisk) -> None:
        errors = ErrorThrottle(f"load the disk {disk.name}")
        while not worker.closed.is_set():
            try:
                await worker.call(Worker.load, disk.name, disk.file_status().metadata)
            except Exception as error:  # noqa: BLE001 - the worker logs internal errors, such as a lack of threads
                errors.failed(str(error))
                await asyncio.sleep(HEARTBEAT_S)
            else:
                errors.succeeded()
                return

    def _on_report(self, worker: Endpoint[Worker], name: str, report: DiskReport) -> None:
        if (disk := self.disks.get(name)) is not None:
            has_changed = report.basis != disk.report.basis
            disk.update(worker, report)
            self._unloaded_s.pop(name, None)
            if has_changed:
                self._pool.changed(report.files.metadata.vm)
