"""The manifest of an incremental backup.

Every manifest describes its files completely, so backups share chunks but do not depend on each other. The extents
of a volume are in one page for each region. A page is stored as a chunk, so backups share the unchanged ones.
"""

from collections.abc import Mapping, Sequence, Set
from typing import Annotated, Final

import msgspec
import zstandard

from plasmacloud.backup.chunks.chunk_set import ChunkSet, Masks
from plasmacloud.backup.chunks.extents import Extent
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE, describe_bad_ranges
from plasmacloud.vmc.model.devices import ROOT_DISK, TPM_VOLUME

LAYOUT: Final = "chunks-1"
"""The value of `Backup.layout` for a backup whose data file is a manifest."""
VERSIONS_LAYOUT: Final = "chunks-2"
"""The same for a bucket with all its versions, which release 0.3.0 must refuse instead of misreading it."""
PAGED_LAYOUT: Final = "chunks-3"
"""The same for a VM whose volumes have pages, since release 0.6.0."""
BORROWING_LAYOUT: Final = "chunks-4"
"""The value of `Backup.layout` if such a VM uses chunks of other VMs, which release 0.7.0 would report as missing."""
PAGED_LAYOUTS: Final = (PAGED_LAYOUT, BORROWING_LAYOUT)
CHUNK_BYTES: Final = 4 << 20
VERIFY_EVERY_NS: Final = 7 * 86400 * 10**9


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """A stored chunk. ``name`` is ``BACKUP/NUMBER``; the digest and size are those of its plain content.

    Decryption verifies an encrypted chunk and its label, so its digest may instead be a hash of its blocks' digests.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"^[\w-]+/\d+$")]
    sha256: bytes
    size_bytes: Annotated[int, msgspec.Meta(le=CHUNK_BYTES)]
    frames: bytes = b""


class Page(msgspec.Struct, frozen=True, array_like=True):
    """Sorted extents, and the chunks to which they refer.

    ``digests`` has the first half of the SHA-256 of each block of 64 KiB that holds data, by its offset. Release 0.6.0
    drops them from the pages that it changes, so some may be missing, but none is outdated.
    """

    extents: list[Extent]
    chunks: list[Chunk]
    digests: dict[int, bytes] = {}

    def by_chunk(self) -> dict[int, list[Extent]]:
        groups: dict[int, list[Extent]] = {}
        for extent in self.extents:
            groups.setdefault(extent[2], []).append(extent)
        return groups


class Region(msgspec.Struct, frozen=True, array_like=True):
    """The chunk that holds a region's `Page`, and the total length of that page's extents."""

    page: Chunk
    data_bytes: int


class Paging(msgspec.Struct, frozen=True):
    """The regions of a volume that hold data, by ascending number.

    ``used`` names all their chunks and pages. A chunk belongs to one region, unless it is older than the pages:
    ``shared`` then counts its further regions. An unfinished backup is valid only below ``saved_bytes``.
    """

    region_bytes: int
    regions: dict[int, Region] = {}
    used: Masks = {}
    shared: dict[str, int] = {}
    saved_bytes: int | None = None


class StoredFile(msgspec.Struct, frozen=True, array_like=True):
    """A volume, an image or an object. ``version`` changes whenever the content does, if the source can tell.

    An object has its metadata in ``record``, and the number and size of each part in ``parts`` if it is multipart.
    If an object is stored as its ciphertext, ``encrypted_parts`` is the packed list of its `Part` records.
    """

    size_bytes: int
    extents: list[Extent]
    version: str = ""
    headers: dict[str, str] = {}
    record: bytes = b""
    parts: list[tuple[int, int]] = []
    paging: Paging | None = None
    encrypted_parts: bytes = b""

    @property
    def data_bytes(self) -> int:
        return (
            sum(it.data_bytes for it in self.paging.regions.values())
            if self.paging
            else sum(it[1] for it in self.extents)
        )


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a backup.

    ``source`` names what was backed up, such as ``vms/web1``, so that an encrypted backup cannot pass for another one.
    ``identity`` is `Backup.identity`. ``checkpoint`` is the point from which the source tracks further changes.
    ``settings`` is JSON whose meaning depends on the source. ``unreadable`` has the reason for each file that the
    source should have had, but could not deliver. ``excluded`` names the files that were left out on purpose.
    ``attempts`` names this backup and the unfinished ones that it continued, which had added ``stored_bytes``.
    """

    source: str
    layout: str = LAYOUT
    identity: str = ""
    checkpoint: str = ""
    settings: bytes = b""
    skipped: int = 0
    excluded: tuple[str, ...] = ()
    unreadable: dict[str, str] = {}
    files: dict[str, StoredFile] = {}
    chunks: list[Chunk] = []
    quiesced: bool | None = None
    attempts: tuple[str, ...] = ()
    stored_bytes: int = 0
    bad_ranges: dict[str, list[tuple[int, int]]] = {}
    """By volume: the bad blocks of the disk, which this backup lacks and the next one reads again."""
    unverified: tuple[str, ...] = ()
    """The volumes whose checksums were lost in the pool. They may hold damage, so earlier backups must be kept."""
    compared_ns: int = 0
    """The regions whose weekly turn had come by this time were compared with the disk. 0 means that none was yet."""
    full_read: str = ""
    """Why all data of a volume was read, instead of only its changes."""
    master_keys: tuple[str, ...] = ()
    sealed: bytes = b""
    sealed_parts: tuple[str, ...] = ()
    """The secrets that an unencrypted backup of a VM has in ``sealed``, and nowhere else. See `services.vm_secrets`."""

    @property
    def used(self) -> ChunkSet:
        """The names of all its chunks."""
        used = ChunkSet(chunk.name for chunk in self.chunks)
        for paging in filter(None, (file.paging for file in self.files.values())):
            used = used | ChunkSet.decode(paging.used)
        return used

    @property
    def is_fragmented(self) -> bool:
        """Whether most data in the chunks of a bucket is obsolete, so a full backup is due."""
        live = sum(file.data_bytes for file in self.files.values())
        return sum(chunk.size_bytes for chunk in self.chunks) > 2 * live + 4 * CHUNK_BYTES

    @property
    def volumes(self) -> tuple[str, ...]:
        """The value of `Backup.volumes`. The file names of other sources must stay encrypted."""
        sealed = [each for each in self.sealed_parts if each == TPM_VOLUME and each not in self.files]
        return (*self.files, *sealed) if self.source.startswith("vms/") else ()

    @property
    def incomplete(self) -> str:
        """A summary of `unreadable` without the files' names, which an encrypted backup must not reveal."""
        if self.bad_ranges:
            return "; ".join(describe_bad_ranges(*each) for each in self.bad_ranges.items())
        if self.unverified:
            return f"the disk {self.unverified[0] or ROOT_DISK} may be damaged: {UNVERIFIED_ADVICE}"
        reasons = "; ".join(sorted(set(self.unreadable.values()))[:3])
        return reasons and f"{len(self.unreadable)} of its items could not be read from the source: {reasons}"

    def without_chunks(self, names: Set[str]) -> "Manifest":
        """Return the manifest without the files that use any of these chunks."""
        indexes = {index for index, chunk in enumerate(self.chunks) if chunk.name in names}
        files = {name: file for name, file in self.files.items() if indexes.isdisjoint(it[2] for it in file.extents)}
        return msgspec.structs.replace(self, files=files)


def renumber(files: Mapping[str, StoredFile], chunks: Sequence[Chunk]) -> tuple[dict[str, StoredFile], list[Chunk]]:
    """Drop the chunks that no file uses, and adjust the files' extents."""
    used = sorted({extent[2] for file in files.values() for extent in file.extents})
    index = {old: new for new, old in enumerate(used)}
    adjusted = {
        name: msgspec.structs.replace(file, extents=[(at, size, index[old], to) for at, size, old, to in file.extents])
        for name, file in files.items()
    }
    return adjusted, [chunks[old] for old in used]


def encode_manifest(manifest: Manifest) -> bytes:
    return zstandard.ZstdCompressor(write_checksum=True).compress(msgspec.msgpack.encode(manifest))


def decode_manifest(data: bytes) -> Manifest:
    """Decode a manifest. Raises `StorageError`."""
    with reported_as(StorageError, "the backup's manifest is corrupt", zstandard.ZstdError, msgspec.MsgspecError):
        return msgspec.msgpack.decode(zstandard.decompress(data), type=Manifest)
