"""The data that a storage server and its workers exchange or share."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from plasmacloud.vmc.model.scrubs import DataDamage
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.builtin.decisions.state import ReplicaState
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_files import FileStatus
from plasmacloud.vmc.storage.builtin.disk.disk_handle import read_states
from plasmacloud.vmc.storage.builtin.disk.pool import Pool
from plasmacloud.vmc.storage.builtin.engine.export import guest_volumes
from plasmacloud.vmc.storage.builtin.engine.pacing import GUEST_LOAD
from plasmacloud.vmc.storage.builtin.replication.mirrors import MirrorStatus
from plasmacloud.vmc.storage.shared.disks.steps import DiskState
from plasmacloud.vmc.tls_credentials import TlsCredentials


class WorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    directory: Path
    shared: bool
    qemu: Qemu
    credentials: TlsCredentials | None
    requires_tls: bool


class DriveView(NamedTuple):
    path: Path
    drive_class: str
    folder: Path | None
    problem: str


class ServerView(msgspec.Struct, frozen=True, kw_only=True):
    """What workers need to know of the main process's observations."""

    silent_servers: frozenset[str] = frozenset()
    peer_addresses: frozenset[str] = frozenset()
    guest_authorities: frozenset[str] = frozenset()
    drives: tuple[DriveView, ...] = ()


class StepBasis(msgspec.Struct, frozen=True):
    """The state of a disk from which a step is chosen."""

    incarnation: str = ""
    disk: DiskState = DiskState()
    replica: ReplicaState = ReplicaState()

    @classmethod
    def of(cls, disk: Disk) -> Self:
        return cls(disk.incarnation, *read_states(disk))


class DiskReport(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a `DiskHandle` shows, and what is needed to route connections."""

    files: FileStatus
    basis: StepBasis = StepBasis()
    is_blank: bool = False
    mirrors: Mapping[str, MirrorStatus] = {}
    volumes: Mapping[str, Path] = {}
    damage: list[DataDamage] = []
    guest_exports: Mapping[str, str] = {}
    unconnected: frozenset[tuple[str, str]] = frozenset()
    """The exports and volumes that are open and have no client."""

    @classmethod
    def of(cls, disk: Disk) -> Self:
        exports, volumes = disk.exports(), disk.volumes()
        return cls(
            files=disk.file_status(),
            basis=StepBasis.of(disk),
            is_blank=disk.is_blank,
            mirrors=disk.mirrors(),
            volumes=volumes,
            damage=disk.damage(),
            guest_exports=guest_volumes(exports),
            unconnected=frozenset(
                (export.name, volume)
                for export in exports
                for volume in volumes.keys() - {connection.name for connection in export.connections.copy()}
            ),
        )


def share_limits(pool: Pool, memory: memoryview) -> None:
    """Make the rate limits and the pacing of background work apply to all processes that map ``memory`` together."""
    pool.limit.share(memory[:16])
    pool.checksum_limit.share(memory[16:32])
    GUEST_LOAD.share(memory[64:128])
