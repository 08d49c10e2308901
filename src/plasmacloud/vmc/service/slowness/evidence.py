"""What was measured around one VM, and the answer that is made of it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from plasmacloud.vmc.host.usage.wait_meter import Limits
from plasmacloud.vmc.model.drive_load import DriveUse
from plasmacloud.vmc.service.slowness.rates import VmUsage


@dataclass(frozen=True, kw_only=True)
class Drive:
    """A drive that holds a replica of the VM. ``path`` is empty on a server with a single drive."""

    server: str
    host: str = ""
    path: str = ""
    seconds: float = 0.0
    """The period of the measurement, or 0 if there is none."""
    stalled_s: float = 0.0
    users: Mapping[str, DriveUse] = field(default_factory=dict)
    """The use by each VM, including this one."""


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The input of a diagnosis. It names VMs that the caller may not see."""

    vm: str
    state: str = "running"
    host: str = ""
    may_move: bool = True
    """Whether its settings allow another host that is ready."""
    pool: str = ""
    backend: str = ""
    """The system, such as Ceph, that stores the disk, and whose drives are not measured."""
    limits: Limits = field(default_factory=Limits)
    usage: VmUsage = field(default_factory=VmUsage)
    usual_latency_s: float | None = None
    host_usage: VmUsage = field(default_factory=VmUsage)
    neighbours: Mapping[str, VmUsage] = field(default_factory=dict)
    drives: tuple[Drive, ...] = ()


class Outcome(StrEnum):
    SLOW = "slow"
    NOT_SLOW = "not-slow"
    NOT_MEASURED = "not-measured"
    NOT_RUNNING = "not-running"


class CauseKind(StrEnum):
    CPU_LIMIT = "cpu-limit"
    CPU_NEIGHBOUR = "cpu-neighbour"
    BUSY_HOST = "busy-host"
    DISK_LIMIT = "disk-limit"
    DISK_NEIGHBOUR = "disk-neighbour"
    RESYNC = "resync"
    BACKUP = "backup"
    SCRUB = "scrub"
    OWN_LOAD = "own-load"
    SLOW_DRIVE = "slow-drive"
    STORAGE_PATH = "storage-path"
    STORAGE = "storage"
    SWAP = "swap"
    NETWORK_LIMIT = "network-limit"
    NETWORK_NEIGHBOUR = "network-neighbour"
    BUSY_LINK = "busy-link"


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    """One reason for waiting, with the share of the time that it has cost.

    ``culprit`` is a VM, storage server or host. It is empty for a VM that the caller may not see. ``command`` is empty
    if no command helps, or if the caller may not run it; ``advice`` then says what to do.
    """

    kind: CauseKind
    share: float
    says: str
    culprit: str = ""
    advice: str = ""
    command: str = ""


class WaitLine(msgspec.Struct, frozen=True):
    """The share of the time that was spent on one resource, or null if it was not measured."""

    resource: str
    share: float | None
    detail: str = ""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """Why a VM is slow. The cause that has cost the most comes first."""

    vm: str
    outcome: Outcome
    says: str
    seconds: float = 0.0
    causes: list[Cause] = []
    waits: list[WaitLine] = []
