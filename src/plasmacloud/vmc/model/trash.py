"""The trash: deleted VMs, disks and snapshots, and the states before rollbacks, all kept for a day. This is pure.

Nothing here is new to a pool. A deleted VM is a stopped VM that has been renamed into a reserved project and has left
its networks. `InventoryReader` and `replica_status_in` omit such VMs unless the reader manages disks, so no other code
knows about them. A deleted disk or snapshot, and the state before a rollback, are snapshots with a reserved name.
"""

import secrets
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.files.free_space import FREE_SHARES, Fullness
from plasmacloud.common.network_model.references import Reference
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.model.drives import FileSystemUsage
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.model.storage_records import DiskServer

TRASH: Final = store_keys.VMC + "trash/v1/"
"""The prefix of the `TrashedVm` records, whose keys end with the name of the VM's disk."""
KEEP_NS: Final = 24 * 3600 * 10**9
_PROJECT: Final = "@~trash"
_UNDO, _DISK = "undo~", "trash~"
"""Users cannot give a project or a snapshot a name with a tilde."""


class TrashedVm(msgspec.Struct, frozen=True, kw_only=True):
    """What a deleted VM has given up, and gets back when it is restored."""

    id: str
    spec: VmSpec  # as it was before the deletion
    vm: str  # its present name, which is that of a holder if EC2 has promised to keep some of its volumes
    deleted_ns: int
    store_id: int
    discarded: tuple[Volume, ...] = ()  # the volumes that a holder's spec omits, and that end with this record
    groups: dict[str, SecurityGroup] = {}  # without their members
    associations: tuple[Reference, ...] = ()
    floating: dict[str, str] = {}  # by name: the addresses among the associations
    ec2: dict[str, dict[str, Any]] = {}

    @property
    def key(self) -> str:
        return TRASH + self.spec.disk


def trash_name(name: str, entry_id: str) -> str:
    """Return the name that a VM has while it is in the trash."""
    return f"{short_name(name)}-{entry_id}{_PROJECT}"


def is_trashed(name: str) -> bool:
    return name.endswith(_PROJECT)


def undo_snapshot_name(suffix: str = "") -> str:
    return _UNDO + (suffix or _stamp())


def disk_snapshot_name(disk: str) -> str:
    return f"{_DISK}{disk}~{_stamp()}"


def _stamp() -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(time.time()))}-{secrets.token_hex(2)}"


def is_undo(snapshot_name: str) -> bool:
    """Return whether a snapshot was deleted, or has the state before a rollback or a restore in place."""
    return snapshot_name.startswith(_UNDO)


def deleted_disk(snapshot_name: str) -> str:
    """Return the deleted disk that a snapshot keeps, or an empty string."""
    return snapshot_name.split("~")[1] if snapshot_name.startswith(_DISK) else ""


def expires(snapshot_name: str) -> bool:
    """Return whether a snapshot belongs to the trash, and so counts against no quota or limit."""
    return snapshot_name.startswith((_UNDO, _DISK))


class Kept(NamedTuple):
    """A VM or a snapshot that the trash may give up. ``key`` is that of its record."""

    key: str
    since_ns: int
    project: str
    pool: str
    disk: str
    is_snapshot: bool


def short_of_space(servers: Iterable[DiskServer], pool: str, disk: str) -> list[str]:
    """Return the servers whose lack of space would make the trash give up anything of this disk at once."""
    return [
        server.name
        for server in servers
        if (server.pool == pool and _backend_is_nearly_full(server))
        or any(usage.level and disk in usage.replicas for usage in server.file_systems)
    ]


def _backend_is_nearly_full(server: DiskServer) -> bool:
    return bool(server.backend) and server.free_bytes < server.total_bytes * FREE_SHARES[Fullness.NEARFULL]


def choose_evictions(
    kept: Iterable[Kept], servers: Collection[DiskServer], quotas: Mapping[str, int], leaving: Collection[str] = ()
) -> dict[str, str]:
    """Return the keys of the oldest entries that have to make room, each with the reason.

    Nothing stays on a nearly full drive. The data in a project's trash is also limited to the project's disk quota,
    so that one project cannot displace the entries of all others. The ``leaving`` disks are already being removed.
    """
    oldest_first = sorted(kept, key=lambda it: it.since_ns)
    snapshots = Counter(it.disk for it in oldest_first if it.is_snapshot)
    usages = [(server, usage) for server in servers for usage in server.file_systems]
    chosen: dict[str, str] = {}

    def size_on(usage: FileSystemUsage, entry: Kept) -> int:
        if entry.is_snapshot:
            return usage.snapshots.get(entry.disk, 0) // snapshots[entry.disk]
        counted = usage.snapshots.get(entry.disk, 0) if snapshots[entry.disk] else 0  # by its older entries
        return max(0, usage.freed_by(entry.disk) - counted)

    for server, usage in (each for each in usages if each[1].level):
        lacking = max(1, usage.margins.get(Fullness.NEARFULL, 0) - usage.free_bytes)
        sizes = [(it, size_on(usage, it)) for it in oldest_first if it.disk in usage.replicas]
        for entry in _until_freed(sizes, lacking - sum(map(usage.freed_by, leaving))):
            chosen.setdefault(entry.key, f"a drive of {server.name} is nearly full")
    for pool in {server.pool for server in servers if _backend_is_nearly_full(server)}:
        for entry in [it for it in oldest_first if it.pool == pool][:1]:  # Ceph reports no sizes.
            chosen.setdefault(entry.key, f"the pool {pool} is nearly full")
    for project, quota in quotas.items():
        own = (it for it in oldest_first if it.project == project and it.key not in chosen)
        sizes = [(it, max((size_on(usage, it) for _, usage in usages), default=0)) for it in own]
        for entry in _until_freed(sizes[:-1], sum(size for _, size in sizes) - quota):
            chosen[entry.key] = f"the trash of the project {project} exceeds its disk quota"
    return chosen


def _until_freed(sizes: Sequence[tuple[Kept, int]], lacking_bytes: int) -> Iterator[Kept]:
    for entry, size_bytes in sizes:
        if lacking_bytes > 0:
            yield entry
        lacking_bytes -= size_bytes
