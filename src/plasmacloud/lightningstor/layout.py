"""The disks of one moment, and which of them a blob prefers. Pure.

Weighted rendezvous hashing: a disk that comes or goes moves its own share and nothing else. A piece is good wherever it
lies, so servers need not agree on the layout.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.client import KeyValue
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.records import Healing, ObjectDisk, ObjectServer

_PARTITION_BITS: Final = 12


class DiskLayout:
    """``free_bytes``: of the disks that work and whose server is there."""

    def __init__(self, view: Mapping[str, KeyValue], before: "DiskLayout | None" = None) -> None:
        self.view = view
        self.disks: dict[str, ObjectDisk] = {}
        self.servers: dict[str, ObjectServer] = {}
        self.healing = Healing()
        self.epoch = 0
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
        told = (each for server in self.servers.values() for each in server.free_bytes.items())
        self.free_bytes = {disk: free for disk, free in told if disk in self.disks}
        self._rankings: dict[int, list[ObjectDisk]] = {}
        if before is not None and before.disks == self.disks:
            self._rankings = before._rankings

    def ranking(self, blob_id: bytes) -> list[ObjectDisk]:
        """All disks, the preferred first."""
        partition = partition_of(blob_id)
        if partition not in self._rankings:
            self._rankings[partition] = sorted(self.disks.values(), key=lambda disk: _distance(partition, disk))
        return self._rankings[partition]

    def writable(self, blob_id: bytes) -> list[ObjectDisk]:
        """Those that take new pieces, the preferred first."""
        return [disk for disk in self.ranking(blob_id) if self.free_bytes.get(disk.id) and not disk.leaving]

    def changed_at(self, key: str) -> int:
        """The revision of a record; 0: there is none."""
        return self.view[key].mod_revision if key in self.view else 0


def partition_of(blob_id: bytes) -> int:
    """The blobs of one prefer the same disks."""
    return int.from_bytes(blob_id[:2]) >> (16 - _PARTITION_BITS)


def one_of_each_server(disks: Iterable[ObjectDisk]) -> list[ObjectDisk]:
    """The first of each, in their order."""
    first: dict[str, ObjectDisk] = {}
    for disk in disks:
        first.setdefault(disk.server, disk)
    return list(first.values())


def _distance(partition: int, disk: ObjectDisk) -> float:
    drawn = int.from_bytes(hashlib.blake2b(f"{partition}/{disk.id}".encode(), digest_size=6).digest())
    return -math.log((drawn + 1) / 2**48) / disk.size_bytes
