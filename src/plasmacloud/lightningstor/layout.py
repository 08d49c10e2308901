"""A snapshot of the cluster's disks, and the placement of blobs on them.

Placement uses weighted rendezvous hashing, so adding or removing a disk moves only that disk's share. A piece is valid
wherever it is stored, so servers need not agree on the layout.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.zones import critical_zones, spread_over_zones
from plasmacloud.client import KeyValue
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.records import Healing, HealTally, ObjectDisk, ObjectServer, Rebuild, StoreLink

_PARTITION_BITS: Final = 12
_USUAL_ORPHANS: Final = 10


class DiskLayout:
    """The disks and servers at one revision. ``free_bytes`` covers the working disks of online servers."""

    def __init__(self, view: Mapping[str, KeyValue], before: "DiskLayout | None" = None) -> None:
        self.view = view
        self.disks: dict[str, ObjectDisk] = {}
        self.servers: dict[str, ObjectServer] = {}
        self.healing = Healing()
        self.epoch = self.accepted_orphans = 0
        self.catalog = records.decode_state(view.get(records.CATALOG))
        self.rebuild: Rebuild | None = None
        self.link: StoreLink | None = None
        for key, kv in view.items():
            if key.startswith(records.DISKS):
                disk = msgspec.json.decode(kv.value, type=ObjectDisk)
                self.disks[disk.id] = disk
            elif key.startswith(records.SERVERS):
                server = msgspec.json.decode(kv.value, type=ObjectServer)
                self.servers[server.name] = server
            elif key == records.EPOCH:
                self.epoch = records.decode_epoch(kv.value).number
            elif key == records.HEALING:
                self.healing = msgspec.json.decode(kv.value, type=Healing)
            elif key == records.REBUILD:
                self.rebuild = msgspec.json.decode(kv.value, type=Rebuild)
            elif key == records.STORE:
                self.link = msgspec.json.decode(kv.value, type=StoreLink)
            elif key == records.ORPHANS_ACCEPTED:
                self.accepted_orphans = int(kv.value)
        told = (each for server in self.servers.values() for each in server.free_bytes.items())
        self.free_bytes = {disk: free for disk, free in told if disk in self.disks}
        self.spans_zones = len({disk.zone for disk in self.disks.values()}) > 1
        self._rankings: dict[int, list[ObjectDisk]] = {}
        if before is not None and before.disks == self.disks:
            self._rankings = before._rankings

    def ranking(self, blob_id: bytes) -> list[ObjectDisk]:
        """Return all disks in the blob's order of preference."""
        partition = partition_of(blob_id)
        if partition not in self._rankings:
            self._rankings[partition] = sorted(self.disks.values(), key=lambda disk: _distance(partition, disk))
        return self._rankings[partition]

    def writable(self, blob_id: bytes) -> list[ObjectDisk]:
        """Return the disks that accept new pieces, in the blob's order of preference."""
        return [disk for disk in self.ranking(blob_id) if self.free_bytes.get(disk.id) and not disk.leaving]

    def depends_on_a_zone(self, zones: Iterable[str], needed: int) -> bool:
        """Return whether pieces in these zones, of which a reader needs ``needed``, could be lost with one zone.

        This is false if all disks are in the same zone, because no placement would be better.
        """
        return self.spans_zones and bool(critical_zones(zones, needed))

    def changed_at(self, key: str) -> int:
        """Return a record's mod revision, or 0 if it does not exist."""
        return self.view[key].mod_revision if key in self.view else 0


def too_many_orphans(tally: HealTally, accepted: int = 0) -> bool:
    """Return whether more data lacks a record than failed uploads explain. The operator has ``accepted`` some."""
    return tally.orphans - accepted > max(_USUAL_ORPHANS, (tally.stripes + tally.orphans) // 10)


def partition_of(blob_id: bytes) -> int:
    """Return a blob's partition. All blobs of a partition prefer the same disks."""
    return int.from_bytes(blob_id[:2]) >> (16 - _PARTITION_BITS)


def one_of_each_server(disks: Iterable[ObjectDisk]) -> list[ObjectDisk]:
    """Return the first disk of each server, spread across zones and otherwise in the given order."""
    first: dict[str, ObjectDisk] = {}
    for disk in disks:
        first.setdefault(disk.server, disk)
    return spread_over_zones(first.values(), lambda disk: disk.zone)


def _distance(partition: int, disk: ObjectDisk) -> float:
    drawn = int.from_bytes(hashlib.blake2b(f"{partition}/{disk.id}".encode(), digest_size=6).digest())
    return -math.log((drawn + 1) / 2**48) / disk.size_bytes
