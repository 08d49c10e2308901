"""The control loop's interface to a disk, which may live in the same process or in a worker."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Protocol, TypeVar, TypeVarTuple

import msgspec

from plasmacloud.vmc.model.scrubs import DataDamage
from plasmacloud.vmc.model.storage_records import ROOT, Copies
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState, Step
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import FileStatus
from plasmacloud.vmc.storage.builtin.disk.moments import MomentSource
from plasmacloud.vmc.storage.builtin.replication.mirrors import MirrorStatus
from plasmacloud.vmc.storage.shared.disks.steps import DiskState

Args = TypeVarTuple("Args")
T = TypeVar("T")


class DiskHandle(Protocol):
    """`Disk` implements this directly. For a disk in a worker, the state is that of the worker's last report.

    The functions that `run`, `post` and `stream` take are executed in the disk's process, so they must be importable
    by name. A call to a worker that is not ready, or that ends meanwhile, raises ``OSError``.
    """

    name: str
    lock: asyncio.Lock
    """This lock is held from the choice of a step until that step is done."""

    @property
    def incarnation(self) -> str:
        """A random ID that changes whenever the disk is loaded from its files. It is empty before the first load."""

    @property
    def is_ready(self) -> bool:
        """Whether a live process has loaded the disk."""

    @property
    def is_blank(self) -> bool: ...
    def state(self) -> DiskState: ...
    def replica_state(self) -> ReplicaState: ...
    def file_status(self) -> FileStatus: ...
    def mirrors(self) -> Mapping[str, MirrorStatus]: ...
    def volumes(self) -> Mapping[str, Path]: ...
    def damage(self) -> list[DataDamage]: ...
    async def open_moment(self, label: str, since: str) -> MomentSource: ...

    async def confirm(self) -> bool:
        """Return whether the disk really has the state that this handle showed when the call began."""

    async def do(self, step: Step, generation: int) -> None:
        """Execute a step, unless the disk no longer has the state that this handle showed when the call began."""

    async def run(self, function: Callable[[Disk, *Args], Awaitable[T]], *arguments: *Args) -> T:
        """Run ``function`` in the disk's process and return its result. The handle then shows the new state."""

    def post(self, function: Callable[[Disk, *Args], None], *arguments: *Args) -> None:
        """Call a non-blocking function in the disk's process, without waiting. This does not raise."""

    def stream(
        self, function: Callable[[Disk, *Args], AsyncGenerator[T, None]], *arguments: *Args
    ) -> AsyncGenerator[T, None]:
        """Run a generator in the disk's process, and yield its items. The caller must close the result."""


def name_witnesses(disk: Disk, record: Copies) -> None:
    disk.replica.files.name_witnesses(record)


def read_states(disk: DiskHandle) -> tuple[DiskState, ReplicaState]:
    """Return the disk's and the replica's state, made to agree on whether the root volume exists.

    Another thread may add or remove that volume between the two reads.
    """
    replica = disk.replica_state()
    return msgspec.structs.replace(disk.state(), exists=ROOT in replica.sizes), replica
