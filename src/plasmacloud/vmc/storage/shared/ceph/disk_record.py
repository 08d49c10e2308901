"""The record that Ceph keeps of each disk. It outranks the store, which may have been restored from a backup."""

from collections.abc import Callable, Iterable
from typing import Final, Literal

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.objects import Revised, decode_object, revise

_PREFIX: Final = "disk."


class Fenced(PlasmaError):
    """A later generation or another server has taken over the disk."""


class RbdImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in the Ceph pool."""

    namespace: str
    name: str
    id: str
    size_bytes: int
    data_prefix: str  # of the names of its data objects
    data_pool: str
    parents: tuple["RbdImage", ...] = ()  # the base images that its guest may read

    @property
    def header(self) -> str:
        """The name of the object that has the image's lock and watchers."""
        return f"rbd_header.{self.id}"


class SavedVolume(msgspec.Struct, frozen=True):
    """An image as of the RBD snapshot with the number ``snap_id`` or, with 0, as it is now."""

    image: RbdImage
    snap_id: int = 0


class RbdSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A point in time of a disk: a VM's snapshot, a backup's checkpoint, or the source of an export."""

    purpose: Literal["snapshot", "checkpoint", "export"]
    volumes: dict[str, SavedVolume]
    is_complete: bool = False  # False while it is being taken or deleted
    since: str = ""  # of a checkpoint: the one that its backup continues
    created_s: float = 0.0


class DiskRecord(Revised, msgspec.Struct, frozen=True, kw_only=True):
    """A disk's images, and every client that may write to them. No guest can read or change this record."""

    primary: str = ""  # one term of one server
    since_ns: int = 0  # see `Copies.since_ns`
    generation: int = 0  # the highest that was seen
    open_generation: int = 0  # the only generation whose clients can be registered, or 0
    opened_ns: int = 0
    guests: tuple[str, ...] = ()  # the client addresses of the open generation
    writers: tuple[str, ...] = ()  # the client addresses of the primary
    revoked: tuple[str, ...] = ()  # the addresses that have yet to be blocklisted
    users: tuple[int, ...] = ()  # the generations that may have a Ceph user
    fenced_generation: int = 0  # the generation that was closed last
    fenced: tuple[str, ...] = ()  # its client addresses
    fenced_ns: int = 0
    volumes: dict[str, RbdImage] = {}  # the complete volumes, by name
    restored: str = ""  # see `Copies.restored`
    restoring: str = ""  # see `Copies.restoring`
    retired: tuple[RbdImage, ...] = ()  # unfinished and deleted volumes, which are removed once no snapshot has them
    snapshots: dict[str, RbdSnapshot] = {}  # by ID, oldest first
    store_id: int = 0  # the cluster ID of the last store whose spec was known to describe these volumes
    promise: int = 0  # the revision that gave the last grant, until that has expired; see `rbd.grants`

    @property
    def is_fencing(self) -> bool:
        """Whether a revoked client may still write, or the guest of a closed generation may still run."""
        return bool(self.revoked or (self.promise and not self.open_generation))

    @property
    def sizes(self) -> dict[str, int]:
        return {volume: image.size_bytes for volume, image in self.volumes.items()}


Change = Callable[[DiskRecord], DiskRecord]


def read_record(ceph: Ceph, disk: str) -> DiskRecord:
    """Return a disk's record, which is blank for an unknown disk. Raises `PlasmaError`."""
    return decode_object(_PREFIX + disk, ceph.read(_PREFIX + disk), DiskRecord)


def update_record(ceph: Ceph, disk: str, change: Change) -> DiskRecord:
    """Apply a change atomically, and return the result. ``change`` may be called repeatedly. Raises `PlasmaError`."""
    return revise(ceph, _PREFIX + disk, DiskRecord, change)


def register_guest(ceph: Ceph, disk: str, generation: int, addresses: Iterable[str]) -> None:
    """Allow clients of a generation to write, by recording them for its fence. Raises `Fenced` or `PlasmaError`."""
    clients = set(addresses)

    def register(record: DiskRecord) -> DiskRecord:
        check_open(record, disk, generation)
        return msgspec.structs.replace(record, guests=tuple(sorted(clients.union(record.guests))))

    update_record(ceph, disk, register)


def check_open(record: DiskRecord, disk: str, generation: int) -> None:
    """Raise `Fenced` unless this is the open generation."""
    if not 0 < generation == record.open_generation:
        raise Fenced(f"the disk {disk} is closed to generation {generation}")
