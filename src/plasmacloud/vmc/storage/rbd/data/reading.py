"""Reads volumes from Ceph, and finds what has changed in them. Everything here raises `PlasmaError`."""

import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import Final

from plasmacloud.vmc.storage.rbd.data.calls import call, call_each, entered
from plasmacloud.vmc.storage.shared.ceph.disk_record import SavedVolume
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph
from plasmacloud.vmc.storage.shared.ceph.librbd import Image
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES, joined
from plasmacloud.vmc.storage.shared.images.protocol import Extent
from plasmacloud.vmc.storage.shared.images.volume_io import split_extents

_REQUESTS_AT_ONCE: Final = 4


def merged(extents: Iterable[Extent], size_bytes: int) -> list[Extent]:
    """Return the sorted union of extents, cut off at ``size_bytes``."""
    clipped = ((start, min(length, size_bytes - start)) for start, length in sorted(extents))
    return joined((start, length) for start, length in clipped if length > 0)


def differences(first: bytes, second: bytes) -> list[Extent]:
    """Return the runs of chunks in which two buffers of equal length differ."""
    chunks = (slice(start, start + CHUNK_BYTES) for start in range(0, len(first), CHUNK_BYTES))
    return merged(((chunk.start, CHUNK_BYTES) for chunk in chunks if first[chunk] != second[chunk]), len(first))


def in_batches(extents: Iterable[Extent]) -> Iterator[list[Extent]]:
    """Cut extents into requests, and group those that are sent to Ceph together."""
    requests = split_extents(extents)
    while batch := list(itertools.islice(requests, _REQUESTS_AT_ONCE)):
        yield batch


class VolumeReader:
    """An open volume. Its methods block."""

    def __init__(self, ceph: Ceph, saved: SavedVolume, image: Image) -> None:
        self.entry, self.image = saved.image, image
        self._ceph = ceph

    def read(self, offset: int, length: int) -> bytes:
        """Read a range, with zeros beyond the end of the volume."""
        count = min(length, self.entry.size_bytes - offset)
        return (self.image.read(offset, count) if count > 0 else b"").ljust(length, b"\0")

    def allocated(self) -> list[Extent]:
        """Return the extents that may contain anything but zeros."""
        extents = self.image.written_objects()
        for entry in self.entry.parents if self.image.parent() else ():
            with open_owned(self._ceph, entry, read_only=True) as parent:
                extents += parent.written_objects()
        return merged(extents, self.entry.size_bytes)

    def may_differ_from(self, earlier: "VolumeReader", marker: str) -> list[Extent]:
        """Return extents outside which the volumes are equal. ``marker`` names a snapshot no later than ``earlier``."""
        volumes = self, earlier
        is_tracked = self.entry.id == earlier.entry.id and all(each.image.has_fast_diff() for each in volumes)
        if is_tracked and marker in self.image.snapshots():
            extents = [extent for each in volumes for extent in each.image.written_objects(marker)]
        else:
            extents = [extent for each in volumes for extent in each.allocated()]
        return merged(extents, self.entry.size_bytes)


class RbdSource:
    """A `VolumeSource` in Ceph. ``verify`` blocks, and raises an error if the deletion of the volumes has begun.

    Ceph answers a read of deleted data with zeros or with newer data, so every read is verified afterwards.
    """

    def __init__(self, readers: Mapping[str, VolumeReader], verify: Callable[[], object]) -> None:
        self.readers, self.verify = readers, verify
        self.sizes = {volume: reader.entry.size_bytes for volume, reader in readers.items()}
        self.incremental = frozenset[str]()
        self._base, self._marker = self, ""

    def track_changes_since(self, base: "RbdSource", marker: str) -> None:
        self._base, self._marker = base, marker
        common = self.readers.keys() & base.readers.keys()
        self.incremental = frozenset(it for it in common if self.readers[it].entry.id == base.readers[it].entry.id)

    async def extents(self, volume: str, *, changed: bool = False) -> list[Extent]:
        extents = await (self._changes(volume) if changed else call(self.readers[volume].allocated))
        await call(self.verify)
        return extents

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        data = await call(self.readers[volume].read, offset, length)
        await call(self.verify)
        return data

    async def _changes(self, volume: str) -> list[Extent]:
        """Compare the changed objects, because Ceph's object map marks 4 MiB for the smallest write."""
        now, before = self.readers[volume], self._base.readers[volume]

        def compare(extent: Extent) -> list[Extent]:
            return [(extent[0] + start, size) for start, size in differences(now.read(*extent), before.read(*extent))]

        changes: list[Extent] = []
        for batch in in_batches(await call(now.may_differ_from, before, self._marker)):
            changes += itertools.chain(*await call_each(compare, batch))
        await call(self._base.verify)
        return merged(changes, self.sizes[volume])


@contextlib.asynccontextmanager
async def open_source(ceph: Ceph, look_up: Callable[[], Mapping[str, SavedVolume]]) -> AsyncIterator[RbdSource]:
    """Open the volumes that ``look_up`` reads from their record. It blocks, and raises an error if they are deleted."""
    async with contextlib.AsyncExitStack() as stack:
        readers = {}
        for volume, saved in (await call(look_up)).items():
            opening = open_owned(ceph, saved.image, read_only=True, snap_id=saved.snap_id)
            readers[volume] = VolumeReader(ceph, saved, await stack.enter_async_context(entered(opening)))
        yield RbdSource(readers, look_up)
