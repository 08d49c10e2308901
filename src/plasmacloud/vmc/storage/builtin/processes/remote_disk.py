"""The main process's handle on a disk that a worker serves."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.scrubs import DataDamage
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState, Step
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import FileStatus
from plasmacloud.vmc.storage.builtin.disk.moments import MomentFacts, MomentSource
from plasmacloud.vmc.storage.builtin.files.directory import DiskMetadata
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint, unavailable
from plasmacloud.vmc.storage.builtin.processes.messages import DiskReport, StepBasis
from plasmacloud.vmc.storage.builtin.processes.worker import Worker
from plasmacloud.vmc.storage.builtin.replication.mirrors import MirrorStatus
from plasmacloud.vmc.storage.shared.disks.steps import DiskState

Args = TypeVarTuple("Args")
T = TypeVar("T")


class RemoteDisk:
    """Implements `DiskHandle`. It outlives its workers, and shows the last report while there is none."""

    def __init__(self, name: str, vm: str, uuid: str) -> None:
        self.name = name
        self.lock = asyncio.Lock()
        self.loaded = asyncio.Event()
        """This event is set when a worker first reports the disk."""
        self.report = DiskReport(files=FileStatus(metadata=DiskMetadata(vm=vm, uuid=uuid)))
        self.is_stalled = False
        """Whether the disk has been without a responsive worker for so long that it counts as hung."""
        self.expected_clients = 0
        self.expected_since = 0.0
        self._worker: Endpoint[Worker] | None = None

    def update(self, worker: Endpoint[Worker], report: DiskReport) -> None:
        is_new = worker is not self._worker
        if is_new or report.unconnected - self.report.unconnected:
            self.expected_clients, self.expected_since = len(report.unconnected), time.monotonic()
        self.expected_clients = min(self.expected_clients, len(report.unconnected))
        self._worker, self.report, self.is_stalled = worker, report, False
        self.loaded.set()

    @property
    def incarnation(self) -> str:
        return self.report.basis.incarnation

    @property
    def is_ready(self) -> bool:
        return self._worker is not None and not self._worker.closed.is_set() and not self.is_stalled

    @property
    def is_blank(self) -> bool:
        return self.is_ready and self.report.is_blank and not self.lock.locked()

    def state(self) -> DiskState:
        return self.report.basis.disk

    def replica_state(self) -> ReplicaState:
        state = self.report.basis.replica
        return replace(state, ailing=True) if self.is_stalled else state

    def file_status(self) -> FileStatus:
        return self.report.files

    def mirrors(self) -> Mapping[str, MirrorStatus]:
        return self.report.mirrors

    def volumes(self) -> Mapping[str, Path]:
        return self.report.volumes

    def damage(self) -> list[DataDamage]:
        return self.report.damage

    async def confirm(self) -> bool:
        try:
            return await self.run(_has_state, self.report.basis)
        except ConnectionError:
            return False

    async def do(self, step: Step, generation: int) -> None:
        with contextlib.suppress(ConnectionError):  # The next worker's report will show how far the step got.
            await self.run(_do_if_unchanged, self.report.basis, step, generation)

    async def open_moment(self, label: str, since: str) -> MomentSource:
        key = secrets.token_hex(8)
        try:
            worker = self._ready_worker()
            return remote_moment(worker, key, await worker.call(Worker.capture, key, self.name, label, since))
        except OSError as error:
            raise PlasmaError(f"cannot capture the disk {self.name}: {error.strerror}", hint="try again") from error
        except asyncio.CancelledError:
            worker.post(Worker.use_moment, key, ("close",))
            raise

    async def run(self, function: Callable[[Disk, *Args], Awaitable[T]], *arguments: *Args) -> T:
        return await self._ready_worker().call(Worker.run, self.name, function, arguments)

    def post(self, function: Callable[[Disk, *Args], None], *arguments: *Args) -> None:
        if self.is_ready:
            self._ready_worker().post(Worker.apply, self.name, function, arguments)

    async def stream(
        self, function: Callable[[Disk, *Args], AsyncGenerator[T, None]], *arguments: *Args
    ) -> AsyncGenerator[T, None]:
        worker, key = self._ready_worker(), secrets.token_hex(8)
        try:
            await worker.call(Worker.open_stream, key, self.name, function, arguments)
            while items := await worker.call(Worker.next_item, key, self.name):
                yield items[0]
        finally:
            worker.post(Worker.close_stream, key)

    def _ready_worker(self) -> Endpoint[Worker]:
        if self._worker is None or not self.is_ready:
            raise unavailable()
        return self._worker


def remote_moment(worker: Endpoint[Worker], key: str, facts: MomentFacts) -> MomentSource:
    """Return a reader of the point-in-time view that a worker holds under ``key``."""
    return MomentSource(lambda *call: worker.call(Worker.use_moment, key, call), facts)


async def _has_state(disk: Disk, basis: StepBasis) -> bool:
    return StepBasis.of(disk) == basis


async def _do_if_unchanged(disk: Disk, basis: StepBasis, step: Step, generation: int) -> None:
    if StepBasis.of(disk) == basis:
        await disk.do(step, generation)
