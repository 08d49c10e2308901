"""The records that storage servers write. `plasmacloud.vmc.model.records` lists their keys and writers.

A VM's *disk* is a group of *volumes*: the root volume, further disks, and firmware state. The group has one set of
replicas, one primary and one fence, so it fails over as a unit.
"""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.vmc.model.disk_history import UNTRACKED, History
from plasmacloud.vmc.model.drives import DriveStatus, FileSystemUsage, VolumeMove
from plasmacloud.vmc.model.live_restores import RestoreProgress
from plasmacloud.vmc.model.scrubs import ScrubStatus

DIRECTORIES = store_keys.POOL_DIRECTORIES
"""The key prefix under which the identities of pool directories are remembered."""
ROOT: Final = ""
"""The name of the volume that every VM has."""

DEFAULT_REPLICAS: Final = 2
MAX_REPLICAS: Final = 3
DEFAULT_OVERCOMMIT: Final = 3.0

STORAGE_STOPS: Final = store_keys.VM_STATE + "storage-stops/"
"""A machine without a host announces its stop under its name here, on a lease. Its storage server withdraws that."""
REPLICA_HOLD: Final = store_keys.VM_STATE + "replica-hold/all"
"""While this key exists, absent storage servers are awaited and not replaced. A cluster shutdown sets it."""

OPTIONAL_FEATURES: Final = ("replicas", "local-disk", "disk-class", "rebalance", "scrub", "promote")
"""The settings and operations that only a pool which places its own replicas can offer."""


class ResyncProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a resync, for display."""

    to: str  # `DiskServer.name`
    done_bytes: int = 0
    total_bytes: int = 0
    left_s: int | None = None  # the estimated remaining time
    stalled: bool = False  # it has not advanced for a minute


class PoolRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A storage pool, as advertised by the server that creates its disks."""

    name: str
    address: str  # advertised host:port of its NBD server
    free_bytes: int = 0
    images: tuple[str, ...] = ()
    unbootable: dict[str, str] = {}  # by image: why it cannot boot, and what to do
    min_memory_mib: dict[str, int] = {}  # by image: the least memory it boots with, if known
    default_memory_mib: dict[str, int] = {}  # by image: the default memory size, if higher than usual
    tls: bool = False  # whether it uses TLS
    isos: tuple[str, ...] = ()  # the images that are CDs or DVDs
    uefi_only: tuple[str, ...] = ()  # the images that boot only with UEFI firmware
    image_bytes: dict[str, int] = {}  # by image: the size of a disk that is created from it, if known
    replicas: int = DEFAULT_REPLICAS  # for disks that do not set their own number
    overcommit: float = DEFAULT_OVERCOMMIT  # the limit on the sum of a server's disk sizes, relative to its capacity
    hosts: tuple[str, ...] | None = None  # the hosts that can run its VMs now; None for all
    health: str = ""  # how the storage system behind the pool describes its own state
    warning: str = ""  # why that system needs attention
    problem: str = ""  # why no host can use that system
    stalls: bool = False  # some of that system's data is unavailable to every host
    full: bool = False  # that system blocks the writes of guests
    unsupported: tuple[str, ...] = ()  # the members of `OPTIONAL_FEATURES` that it lacks


class DiskServer(msgspec.Struct, frozen=True, kw_only=True):
    """One of a pool's storage servers."""

    name: str  # permanent; stored in the server's data directory
    pool: str
    address: str  # advertised host:port of its NBD server, for hosts and other servers
    host: str = ""  # the VM host on the same machine
    stands_in_for: str = ""  # if set, it is a standby for the shared directory of that server
    free_bytes: int = 0
    tls: bool = False  # whether it uses TLS
    total_bytes: int = 0  # the capacity of its file system; 0 if unknown
    full: bool = False  # its file system has too little free space for another replica
    problem: str = ""  # why its disk is failing; it then gives up every replica that has an in-sync peer
    resyncs: dict[str, ResyncProgress] = {}  # by disk: the resyncs that it is sending
    resync_errors: dict[str, str] = {}  # by disk: why its last resync failed, until one succeeds
    restores: dict[str, RestoreProgress] = {}  # by disk: the live restores whose data it awaits
    uploading_bytes: int = 0  # the data that the running uploads of restores and imports have yet to send
    images: tuple[str, ...] = ()  # the images that it has
    scrub: ScrubStatus | None = None
    links: dict[str, str] = {}  # by probed server: a `storage_links.LinkState`; empty while all its links work
    drives: tuple[DriveStatus, ...] = ()  # empty if it has only its data directory, without a class
    file_systems: tuple[FileSystemUsage, ...] = ()  # empty for Ceph
    uncopied_snapshots: tuple[str, ...] = ()  # the disks of which it has a snapshot that another replica still lacks
    lost_power: tuple[str, ...] | None = None  # the disks whose secondary here lacks unflushed writes; None if unknown
    faulty_replicas: tuple[str, ...] = ()  # the disks whose replica here has met a local error
    moving: VolumeMove | None = None
    stranded: dict[str, str] = {}  # by disk, or "snapshots on PATH": why it cannot move to another of its drives
    backend: str = ""  # the system, such as Ceph, that stores the data; any server of the pool can then serve any disk

    def is_failing_for(self, disk: str) -> bool:
        """Return whether a drive is failing on which this server's replica of a disk depends."""
        return bool(self.problem) or any(drive.problem and disk in drive.volumes for drive in self.drives)

    def drive_of(self, disk: str, volume: str) -> DriveStatus | None:
        return next((drive for drive in self.drives if volume in drive.volumes.get(disk, ())), None)


class Copies(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas of a disk. Its pool's servers change this record, and only by compare-and-swap.

    Only the primary (``server``) exports the disk to hosts. Each secondary in `synced` has every acknowledged write,
    so it may take over. If the record is also ``durable``, it may do so even after losing power.

    Read the secondaries through `synced` and `joining`. Fields ``replica`` and ``in_sync`` describe the first one.
    """

    vm: str
    uuid: str
    pool: str
    epoch: int  # raised on each change of primary or of the set of secondaries
    server: str  # `DiskServer.name`
    replica: str = ""
    in_sync: bool = False
    others: tuple[str, ...] = ()  # further in-sync secondaries
    newcomer: str = ""  # the target of a resync, if ``replica`` is in sync
    joined: dict[str, int] = {}  # by secondary: the epoch in which its resync began; the default is ``epoch``
    term: int = 0  # the epoch in which the primary took over or restarted
    durable: bool = False  # the primary forwards each flush; false in the records of release 0.2.0
    before: str = ""  # the previous primary, whose data is identical until the new one opens the disk
    forced: bool = False  # an operator has made an outdated replica the primary, and it has not accepted yet
    size_bytes: int = 0  # of the root volume
    volumes: dict[str, int] = {}  # the size of each other volume, by name
    restored: str = ""  # the last `VmSpec.rollback` that was carried out
    holders: tuple[str, ...] = ()  # servers that may have a file for this disk
    deleted: bool = False  # the VM is deleted; each holder removes its file, and the last removes this record
    original_name: str = ""  # see `VmSpec.original_name`
    since_ns: int = 0  # `VmSpec.created_ns`, which tells a restored VM's disk from its predecessor; 0 if unknown
    history: History = ()  # of the primary's data; see `disk_history`
    store_id: int = 0  # the cluster ID of the store to which this was written; a restored store has another
    awaited: tuple[str, ...] = ()  # after a restore of the store: the servers that may have a newer replica
    diverged: dict[str, History] = {}  # by server: replicas with writes that the primary lacks, which are kept
    volume_ids: dict[str, str] = {}  # by name: an ID that no other volume of that name has
    recovered: tuple[str, ...] = ()  # volumes that were added or deleted later than the VM's spec was written
    restoring: str = ""  # the rollback that has begun to overwrite the volumes
    backend: str = ""  # see `DiskServer.backend`; the primary then only manages the disk
    seen_generation: int = 0  # the highest generation that may have been in use before a restore of the store

    @property
    def known_history(self) -> History:
        """The history or, if the record has none, the untracked epochs so far."""
        return self.history or ((UNTRACKED, self.epoch if self.size_bytes else 0),)

    @property
    def contents(self) -> tuple[object, ...]:
        """The fields that describe what is on the disk, as opposed to where it is."""
        return self.size_bytes, self.volumes, self.volume_ids, self.restored, self.restoring

    @property
    def disk(self) -> str:
        """The name of the disk."""
        return disk_name(self.original_name or self.vm, self.uuid)

    @property
    def synced(self) -> tuple[str, ...]:
        """The secondaries that have every acknowledged write."""
        return (self.replica, *self.others) if self.in_sync else ()

    @property
    def joining(self) -> str:
        """The secondary that is being resynced and may not take over yet, or an empty string."""
        return self.newcomer if self.in_sync else self.replica

    @property
    def complete(self) -> tuple[str, ...]:
        """The servers that have every acknowledged write, beginning with the primary."""
        return (self.server, *self.synced)

    def joined_in(self, secondary: str) -> int:
        """Return the epoch in which a secondary's latest resync began."""
        return self.joined.get(secondary, self.epoch)

    def link_epoch(self, secondary: str) -> int:
        """Return the epoch that names the export through which the primary writes to a secondary."""
        return max(self.term, self.joined_in(secondary))

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the volumes that every in-sync replica has, including the root volume."""
        return {ROOT: self.size_bytes, **self.volumes}

    @property
    def total_bytes(self) -> int:
        """The sum of the sizes of all volumes."""
        return self.size_bytes + sum(self.volumes.values())


class RbdAccess(msgspec.Struct, frozen=True, kw_only=True):
    """How a guest reaches its volumes in Ceph. Its host gets the user's key from Ceph, and never from the store."""

    pool: str
    ceph_pool: str
    disk: str
    user: str  # without the prefix ``client.``
    images: dict[str, tuple[str, str]]  # by volume: the namespace and the name


class Export(msgspec.Struct, frozen=True, kw_only=True):
    """One generation's access to a VM's disk: an NBD export, or a Ceph user.

    This record is the fence proof of a failover: it is written only after the exports of all lower generations are
    closed and none of their writes can still arrive.
    """

    uuid: str
    generation: int
    name: str  # see `export_name`; empty if no export is open
    address: str = ""  # host:port of the NBD server
    tls: bool = False  # whether the server requires TLS
    closed: tuple[str, ...] = ()  # the exports that were closed to make way for this one
    closed_ns: int = 0
    opened_ns: int = 0
    problem: str = ""  # why there is no export, such as a missing image
    moving: bool = False  # the disk or its replica is about to change servers; the guest must pause until then
    writes_lost: bool = False  # the server lost power, so the previous generation must not continue
    data_missing: bool = False  # the primary has no usable replica; see ``problem``
    rollback_fails: bool = False  # the rollback that keeps the VM from starting has failed; see ``problem``
    disk_removed: bool = False  # the VM was deleted, and its disk is fully removed
    volumes: dict[str, int] = {}  # by open volume, `ROOT` included: its size in bytes
    volume_problem: str = ""  # why a volume cannot be created or grown
    awaits_backup: bool = False  # a request has waited for seconds for a block of a live restore
    rbd: RbdAccess | None = None  # if set, no I/O goes to ``address``
    proof: str = "export"  # how ``closed`` was fenced; see `Move.proof`


def disk_name(vm: str, uuid: str) -> str:
    """Return the name of the disk of a VM that was created under this name. It is unique even if the name is reused."""
    return f"{vm}-{uuid[:8]}"


def volume_export_name(export: str, volume: str) -> str:
    """Return the name of a volume's NBD export, given that of the root volume."""
    return f"{export}.{volume}" if volume else export
