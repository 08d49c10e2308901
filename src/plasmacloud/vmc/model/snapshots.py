"""The record of a snapshot, and the names by which VMs refer to one."""

import hashlib
import re
import secrets
from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.model.live_restores import parse_live_restore
from plasmacloud.vmc.model.records import VmSpec

SNAPSHOTS: Final = store_keys.VMC + "snapshots/v1/"
"""The prefix of the keys ``UUID/ID``, where the UUID is the VM's."""
SNAPSHOT_ID: Final = re.compile(r"[0-9a-f]{16}")
MASK_PREFIX: Final = "_mask."
"""In a patch, this prefix and a volume's name make the name of the bitmap of the chunks that it replaces."""
_IMAGE: Final = re.compile(rf"snapshot:({SNAPSHOT_ID.pattern})(?::([a-z0-9][a-z0-9_.-]*))?")


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """An immutable copy of all volumes of a VM at one moment. The record changes only by compare-and-swap.

    The primary writes it before it starts, and makes the snapshot usable by recording its sizes.
    """

    id: str
    name: str
    uuid: str  # of the VM
    disk: str
    pool: str
    taker: str  # the server that takes it
    description: str = ""
    quiesced: bool = False  # the guest's file systems were frozen
    sizes: dict[str, int] = {}  # by volume; empty while it is being taken
    checkpoint: str = ""  # its position in the disk's change log
    fingerprints: dict[str, str] = {}  # of a patch, by volume: identifies the data outside its mask
    servers: tuple[str, ...] = ()  # the servers that may have files of it
    holders: tuple[str, ...] = ()  # the servers that have all of it
    deleted: bool = False  # the files go once no clone or rollback needs them; the last server removes the record
    created_ns: int = 0
    bad_ranges: dict[str, list[tuple[int, int]]] = {}  # by volume: the first offsets and lengths that it lacks
    single_use: bool = False  # only the taker stores it, and its files become a clone's volumes or an image
    trashed_ns: int = 0  # when a user deleted it, and it became a snapshot that expires

    @property
    def kept_since_ns(self) -> int:
        """The time from which the trash counts, if this snapshot expires."""
        return self.trashed_ns or self.created_ns

    @property
    def key(self) -> str:
        return f"{SNAPSHOTS}{self.uuid}/{self.id}"

    @property
    def is_patch(self) -> bool:
        """Whether it has only the differences to the disk at its checkpoint, and so serves only one rollback."""
        return any(volume.startswith(MASK_PREFIX) for volume in self.sizes)

    @property
    def is_upload(self) -> bool:
        """Whether a client has sent its data, for a restore or an import."""
        return self.id.startswith(_origin(self.taker))


def decode_snapshots(found: Iterable[KeyValue]) -> list[Snapshot]:
    """Decode records, oldest first, and skip any that cannot be decoded."""
    decoded = (decode_or_none(kv, Snapshot) for kv in sorted(found, key=lambda kv: kv.create_revision))
    return [snapshot for snapshot in decoded if snapshot is not None and SNAPSHOT_ID.fullmatch(snapshot.id)]


def new_snapshot_id(vm_uuid: str) -> str:
    """Return a new ID. It begins with a hash of the VM's UUID, so that a clone can be placed beside that VM's disk."""
    return _origin(vm_uuid) + secrets.token_hex(4)


def is_snapshot_of(image: str, vm_uuid: str) -> bool:
    """Return whether an image name refers to a snapshot of this VM."""
    return image.startswith(f"snapshot:{_origin(vm_uuid)}")


def imported_snapshot_id(server: str) -> str:
    """Return a new ID for a snapshot that is uploaded to ``server``, so that a disk is created from it there."""
    return new_snapshot_id(server)


def was_imported_to(image: str, server: str) -> bool:
    return is_snapshot_of(image, server)


def _origin(vm_uuid: str) -> str:
    return hashlib.sha256(vm_uuid.encode()).hexdigest()[:8]


def snapshot_image(snapshot_id: str, volume: str) -> str:
    """Return the image name from which a clone's volume is created."""
    return f"snapshot:{snapshot_id}:{volume}" if volume else f"snapshot:{snapshot_id}"


def parse_snapshot_image(image: str) -> tuple[str, str] | None:
    """Return the snapshot ID and the volume that an image name refers to, or None for an ordinary image."""
    found = _IMAGE.fullmatch(image)
    return None if found is None else (found[1], found[2] or "")


def next_rollback(before: str, snapshot_id: str, now_ms: int = 0) -> str:
    """Return a value of `VmSpec.rollback` that requests a new rollback.

    The time keeps its number unique if a restored store has forgotten the previous request.
    """
    return f"{max(rollback_number(before) + 1, now_ms)}:{snapshot_id}"


def rollback_number(value: str) -> int:
    number = value.partition(":")[0]
    return int(number) if number.isdecimal() else 0


def is_rollback_pending(requested: str, restored: str) -> bool:
    """Return whether a request is neither the last rollback that was carried out, nor older than that."""
    return requested not in ("", restored) and rollback_number(requested) >= rollback_number(restored)


def is_copy(spec: VmSpec) -> bool:
    """Return whether a VM needs its disk before its first start: for a snapshot, backup, adopted image or site."""
    if spec.image.startswith(ADOPTED) or spec.site is not None or parse_live_restore(spec.rollback):
        return True
    return any(map(parse_snapshot_image, (spec.image, *(it.image for it in spec.volumes if not it.deleted))))


def rollback_snapshot(value: str) -> str:
    """Return the snapshot ID in a value of `VmSpec.rollback`."""
    return value.partition(":")[2]
